//! The released functions that take a [`Config`], and the options that are set separately from it.

use std::sync::{Arc, OnceLock};

use crate::config::{Config, PoolOptions, ServiceOptions};
use crate::content::Content;
use crate::egress::Egress;
use crate::guard::Guard;
use crate::settings::Settings;
use crate::shard::{ReconfigureError, ReloadError, Restoring, Shard};
use crate::snapshot::SnapshotError;
use crate::time::Instant;

/// The arrays that a program has set. They apply immediately, but may describe its next reload, so they are merged
/// again then. If they have not been set, they are derived from the shard's settings.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pools: OnceLock<Arc<[PoolOptions]>>,
    services: OnceLock<Arc<[ServiceOptions]>>,
    /// The previous pool options, which open connections keep at the next reload.
    replaced: Option<Arc<[PoolOptions]>>,
}

fn merge(mut settings: Settings, pools: &[PoolOptions], services: &[ServiceOptions]) -> Settings {
    for (index, pool) in settings.0.pools.iter_mut().enumerate() {
        pools.get(index).copied().unwrap_or_default().apply(pool);
    }
    for (index, service) in settings.0.services.iter_mut().enumerate() {
        service.tls = services.get(index).and_then(|options| options.tls);
    }
    settings
}

/// Applies these pool options and the current service options to a shard.
fn apply(shard: &mut Shard, pools: &[PoolOptions]) {
    let current = Arc::unwrap_or_clone(shard.current_settings().0);
    shard.overwrite_settings(merge(current, pools, shard.service_options()));
}

fn empty_if_default<T: Default + PartialEq>(all: impl Iterator<Item = T>) -> Arc<[T]> {
    let all: Arc<[T]> = all.collect();
    if all.iter().all(|it| *it == T::default()) { Arc::default() } else { all }
}

fn expect_valid(config: &Config) -> Arc<Settings> {
    assert_eq!(config.validate(), Ok(()), "a shard requires a valid configuration");
    Arc::new(config.to_settings())
}

impl Shard {
    /// See [`Shard::with_settings`]. Panics if the configuration is invalid.
    #[must_use]
    pub fn new(index: u16, config: Arc<Config>, content: Arc<Content>) -> Shard {
        Shard::with_settings(index, expect_valid(&config), content)
    }

    /// See [`Shard::restore_with`].
    pub fn restore(
        config: Arc<Config>,
        content: Arc<Content>,
        bytes: &[u8],
    ) -> Result<Shard, SnapshotError> {
        Shard::restore_with(expect_valid(&config), content, bytes)
    }

    /// See [`Shard::current_settings`].
    #[must_use]
    pub fn settings(&self) -> (Arc<Config>, Arc<Content>) {
        let (settings, content) = self.current_settings();
        (Arc::new(settings.to_builder().into()), content)
    }

    /// Sets the options of each pool, in configuration order. Pools without an entry use the defaults.
    ///
    /// All replicas must agree. Call this on a new or restored shard, and before each [`reload`](Self::reload).
    pub fn set_pool_options(&mut self, options: Arc<[PoolOptions]>) {
        apply(self, &options);
        let old = std::mem::replace(&mut self.options.pools, options.into());
        self.options.replaced = old.into_inner().filter(|old| !old.is_empty());
    }

    /// Like [`set_pool_options`](Self::set_pool_options), but for services.
    pub fn set_service_options(&mut self, options: Arc<[ServiceOptions]>) {
        self.options.services = options.into();
        apply(self, &Arc::clone(self.pool_options()));
    }

    #[must_use]
    pub fn pool_options(&self) -> &Arc<[PoolOptions]> {
        self.options.pools.get_or_init(|| {
            empty_if_default(self.current_settings().0.pools.iter().map(PoolOptions::of))
        })
    }

    #[must_use]
    pub fn service_options(&self) -> &Arc<[ServiceOptions]> {
        self.options.services.get_or_init(|| {
            let (settings, _) = self.current_settings();
            empty_if_default(settings.services.iter().map(|it| ServiceOptions { tls: it.tls }))
        })
    }

    /// See [`Shard::apply_settings`].
    pub fn reload<E: Egress>(
        &mut self,
        now: Instant,
        config: &Config,
        content: &Arc<Content>,
        egress: &mut E,
    ) -> Result<(), ReloadError> {
        self.settings().0.may_become(config)?;
        let new = merge(config.to_settings(), self.pool_options(), self.service_options());
        if let Some(replaced) = self.options.replaced.take() {
            apply(self, &replaced);
        }
        let options = std::mem::take(&mut self.options);
        let result = self.apply_settings(now, &new, content, &|_, _| false, egress);
        self.options = options;
        result
    }

    /// See [`Shard::extend_settings`].
    pub fn reconfigure(&mut self, config: Arc<Config>) -> Result<(), ReconfigureError> {
        config.validate()?;
        let new = merge(config.to_settings(), self.pool_options(), self.service_options());
        let options = std::mem::take(&mut self.options);
        let result = self.extend_settings(Arc::new(new));
        self.options = options;
        result
    }
}

impl Restoring {
    /// See [`Restoring::begin_with`].
    pub fn begin(
        config: Arc<Config>,
        content: Arc<Content>,
        bytes: &[u8],
    ) -> Result<Restoring, SnapshotError> {
        Restoring::begin_with(expect_valid(&config), content, bytes)
    }
}

impl Guard {
    /// See [`Guard::with_settings`].
    #[must_use]
    pub fn new(config: &Arc<Config>, batch: usize) -> Guard {
        Guard::with_settings(&Arc::new(config.to_settings()), batch)
    }

    /// See [`Guard::apply_settings`].
    pub fn reload(&mut self, config: &Arc<Config>, now: Instant) {
        self.apply_settings(&Arc::new(config.to_settings()), now);
    }
}
