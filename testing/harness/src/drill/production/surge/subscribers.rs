//! Relayed clients to which a backend sends the same message.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use engine::buffer::pattern;

use crate::production::Site;
use crate::production::batch::{Batch, Request};
use crate::production::config::{FEED_PORT, SPARE};
use crate::production::socket::{self, Errors};

const GREETING_BYTES: usize = 64;

pub struct Subscribers {
    batch: Batch,
    /// The backend's ends of the connections.
    streams: Vec<TcpStream>,
    /// The length of the message that the clients have not read yet.
    unread_bytes: usize,
    errors: Errors,
}

impl Subscribers {
    pub fn connect(site: &Site) -> Subscribers {
        let count = site.size.crowd;
        let listener =
            site.lab.within("hf-backend", || TcpListener::bind((SPARE, FEED_PORT)).unwrap());
        rustix::net::listen(&listener, count as i32).unwrap();
        let publisher = std::thread::spawn(move || {
            listener.incoming().take(count).map(|stream| greet(stream.unwrap())).collect()
        });

        let mut batch = Batch::spawn(FEED_PORT, count as u64);
        let errors = batch.request(Request::Subscribe(GREETING_BYTES));
        assert!(errors.total() == 0, "the subscribers cannot connect ({errors})");
        Subscribers { batch, streams: publisher.join().unwrap(), unread_bytes: 0, errors }
    }

    /// Sends a message to every client, and calls `halfway` when half of the copies have been written.
    pub fn publish(&mut self, bytes: usize, halfway: impl FnOnce()) {
        let message = message(bytes);
        let mut send = |streams: &[TcpStream]| {
            for mut stream in streams {
                if let Err(error) = stream.write_all(&message) {
                    self.errors.add(&error);
                }
            }
        };

        let (first, second) = self.streams.split_at(self.streams.len() / 2);
        send(first);
        halfway();
        send(second);
        self.unread_bytes = bytes;
    }

    pub fn disappear(&self, site: &Site) {
        let network = self.batch.network();
        let filter = format!(
            "nft 'table ip gone {{ chain input {{ type filter hook input priority 0; ip daddr {network} drop; }}; }}'"
        );
        site.lab.sh_on("far", &filter);
    }

    pub fn reappear(&self, site: &Site) {
        site.lab.sh_on("far", "nft delete table ip gone");
    }

    /// Verifies the message on every connection, and closes them.
    pub fn receive(mut self) -> Errors {
        self.errors.merge(self.batch.request(Request::Receive(self.unread_bytes)));
        self.errors
    }
}

fn greet(mut stream: TcpStream) -> TcpStream {
    stream.set_write_timeout(Some(socket::TIMEOUT)).unwrap();
    stream.write_all(&message(GREETING_BYTES)).unwrap();
    stream
}

fn message(bytes: usize) -> Vec<u8> {
    let mut message = vec![0; bytes];
    pattern::fill(0, &mut message);
    message
}
