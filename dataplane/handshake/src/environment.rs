//! The source of everything that is not deterministic, so that the simulator can replace it.

use std::sync::Arc;

use rustls::Error;
use rustls::crypto::CryptoProvider;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};

/// The cryptography and the clock that handshakes use. The default is `aws-lc-rs` and the system clock.
#[derive(Clone, Debug)]
pub struct Environment {
    pub provider: Arc<CryptoProvider>,
    pub time: Arc<dyn TimeProvider>,
}

impl Default for Environment {
    fn default() -> Environment {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        // The first call seeds the generator, which could stall a worker. A failure would recur in each handshake.
        let _ = provider.secure_random.fill(&mut [0]);
        Environment { provider, time: Arc::new(DefaultTimeProvider) }
    }
}

impl Environment {
    /// Returns the time in Unix seconds.
    pub(crate) fn now(&self) -> Result<u64, Error> {
        Ok(self.time.current_time().ok_or(Error::FailedToGetCurrentTime)?.as_secs())
    }

    pub(crate) fn fill_random(&self, bytes: &mut [u8]) -> Result<(), Error> {
        Ok(self.provider.secure_random.fill(bytes)?)
    }
}
