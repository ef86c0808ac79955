//! Retired services in snapshots. They are no longer in the configuration file, so their settings are included.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Files, Retired};
use crate::settings::stored::{Extension, StoredPool};
use crate::settings::{Clients, PoolSettings, Route, ServiceSettings, Settings, SettingsBuilder};
use crate::snapshot::{Reader, SnapshotError, Writer};

impl Files {
    /// Writes the retired services and pools, which are no longer in the configuration file.
    pub fn save(&self, config: &Settings, out: &mut Writer<'_>) {
        let (services, pools) = (usize::from(self.first), usize::from(self.first_pool));
        out.u16(self.retired.len() as u16);
        for (service, retired) in config.services[services..].iter().zip(&self.retired) {
            save_settings(service, out);
            out.raw(&retired.digest);
            out.option_u64(retired.successor.map(u64::from));
        }
        out.u16((config.pools.len() - pools) as u16);
        for pool in &config.pools[pools..] {
            save_settings(&StoredPool::from(pool).config, out);
        }
    }

    /// Reads the retired services and pools and appends them to `config`.
    pub fn restore(
        &mut self,
        Settings { values: config, .. }: &mut Settings,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for _ in 0..input.u16("number of retired services")? {
            config.services.push(self.restore_service(input)?);
        }

        self.first_pool = config.pools.len() as u16;
        for _ in 0..input.u16("number of retired pools")? {
            // The options follow later in the snapshot; see `restore_kept`.
            let stored = StoredPool {
                config: restore_settings(input, "retired pool")?,
                options: Extension::default(),
            };
            config.pools.push(stored.into());
        }

        // Apart from having no port, each retired service must be valid. Its pools may no longer allow routes.
        let mut single = SettingsBuilder { services: Vec::new(), ..config.clone() };
        let is_valid = |service: &ServiceSettings| {
            single.services =
                vec![ServiceSettings { port: 1, clients: Clients::default(), ..service.clone() }];
            let has_pool = |route: &Route| usize::from(route.pool) < single.pools.len();
            service.clients.routes.iter().all(has_pool) && single.validate().is_ok()
        };
        let mut retired = config.services[self.first.into()..].iter();
        if u16::try_from(config.services.len()).is_err() || !retired.all(is_valid) {
            return Err(input.invalid("retired service", config.services.len() as u64));
        }
        Ok(())
    }

    /// Reads and records one retired service, and returns its settings.
    fn restore_service(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<ServiceSettings, SnapshotError> {
        let service: ServiceSettings = restore_settings(input, "retired service")?;
        let digest = input.array("retired service's content digest")?;
        let successor = input.option_u64("service successor")?;
        let first = u64::from(self.first);
        if successor.is_some_and(|successor| successor >= first) || service.port != 0 {
            return Err(input.invalid("retired service", successor.unwrap_or(0)));
        }

        let is_current = digest == self.current.digest();
        self.retired.push(Retired {
            connections: 0,
            digest,
            content: is_current.then(|| Arc::clone(&self.current)),
            successor: successor.map(|successor| successor as u16),
            pools: None,
        });
        Ok(service)
    }

    /// Writes the pool settings that retired services have kept.
    pub fn save_kept(&self, config: &Settings, out: &mut Writer<'_>) {
        let removed: Vec<_> =
            config.pools[self.first_pool.into()..].iter().map(Extension::of).collect();
        if self.retired.iter().all(|it| it.pools.is_none())
            && removed.iter().all(|it| *it == Extension::default())
        {
            return;
        }
        save_settings(&removed, out);
        for Retired { pools, .. } in &self.retired {
            let pools: Option<Vec<(u16, StoredPool)>> = pools
                .as_ref()
                .map(|all| all.iter().map(|(index, pool)| (*index, (&**pool).into())).collect());
            save_settings(&pools, out);
        }
    }

    pub fn restore_kept(
        &mut self,
        Settings { values: config, .. }: &mut Settings,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let removed: Vec<Extension> = restore_settings(input, "options of retired pools")?;
        for (pool, extension) in config.pools[self.first_pool.into()..].iter_mut().zip(removed) {
            *pool = extension.applied_to(pool);
        }
        for retired in &mut self.retired {
            let what = "pools of a retired service";
            let pools: Option<Vec<(u16, StoredPool)>> = restore_settings(input, what)?;
            let convert = |(index, pool)| (index, Arc::new(PoolSettings::from(pool)));
            retired.pools = pools.map(|all| all.into_iter().map(convert).collect());
            if retired.pools.iter().flatten().any(|(_, pool)| pool.validate().is_err()) {
                return Err(input.invalid(what, 0));
            }
        }
        Ok(())
    }
}

pub(crate) fn save_settings(settings: &impl Serialize, out: &mut Writer<'_>) {
    let mut bytes = Vec::new();
    let saved = ciborium::into_writer(settings, &mut bytes);
    debug_assert!(saved.is_ok(), "settings of a replicated service must be serializable");
    out.bytes(&bytes);
}

pub(crate) fn restore_settings<T: DeserializeOwned>(
    input: &mut Reader<'_>,
    what: &'static str,
) -> Result<T, SnapshotError> {
    let bytes = input.bytes(what)?;
    ciborium::from_reader(bytes).map_err(|_| input.invalid(what, bytes.len() as u64))
}
