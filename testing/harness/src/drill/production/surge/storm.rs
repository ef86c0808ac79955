//! TLS clients that all connect at once to a service with an RSA key.

use std::io::{self, Read as _, Write as _};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use harness::VIP;
use rustls::client::Resumption;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::production::Site;
use crate::production::config::STORM_PORT;
use crate::production::socket::{self, Errors};

const STACK_BYTES: usize = 256 << 10;
/// Linux repeats a SYN for the sixth time after 63 s.
const TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST: &[u8] = b"after the storm";

pub struct Storm(Vec<JoinHandle<io::Result<()>>>);

impl Storm {
    pub fn start(site: &Site) -> Storm {
        let mut config = ClientConfig::clone(&crate::tls::Echo::config(&site.lab));
        config.resumption = Resumption::disabled();
        let config = Arc::new(config);

        site.lab.within("hf-far", || {
            // Real clients do not take the cores of the nodes and the bystanders.
            let _ = rustix::process::setpriority_process(None, 19);

            let spawn = |_| {
                let config = Arc::clone(&config);
                std::thread::Builder::new().stack_size(STACK_BYTES).spawn(|| visit(config)).unwrap()
            };
            Storm((0..site.size.crowd).map(spawn).collect())
        })
    }

    /// Waits until every client has had a request echoed. No client tries a second time.
    pub fn finish(self) -> Errors {
        let mut errors = Errors::default();
        for client in self.0 {
            if let Err(error) = client.join().unwrap() {
                errors.add(&error);
            }
        }
        errors
    }
}

fn visit(config: Arc<ClientConfig>) -> io::Result<()> {
    let socket = socket::connect(None, STORM_PORT);
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    let session = ClientConnection::new(config, VIP.try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(session, socket);

    let mut response = [0; REQUEST.len()];
    stream.write_all(REQUEST)?;
    stream.read_exact(&mut response)?;
    if response == REQUEST { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}
