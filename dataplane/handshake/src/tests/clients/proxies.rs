//! Runs HAProxy and nginx on loopback, with one listener for each setup.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::{thread, time};

use super::case::Setup;
use crate::tests::*;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Debian's default, which must not depend on the machine's configuration.
const CIPHERS: &str = "DEFAULT:@SECLEVEL=2";

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns whether HAProxy and nginx admit the client of each setup. There may be at most 256 setups.
pub fn admit(setups: &[(Setup, Version)]) -> Vec<[bool; 2]> {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| testing::write(directory.path(), name, text);
    // This keeps other programs off the port, which the proxies use on other loopback addresses.
    let reservation = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = reservation.local_addr().unwrap().port();
    let address =
        |proxy, index| SocketAddr::from(([127, 1, proxy, u8::try_from(index).unwrap()], port));

    let mut haproxy = format!(
        "global\n maxconn 50\n nbthread 1\n ssl-default-bind-ciphers {CIPHERS}\n\
         frontend all\n mode http\n timeout client 1m\n http-request return status 200\n"
    );
    let mut nginx = format!(
        "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\n\
         daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}\n\
         stream {{ ssl_protocols TLSv1.2 TLSv1.3; ssl_ciphers {CIPHERS}; ssl_verify_client on; ssl_verify_depth 9;\n\
         ssl_certificate server.pem; ssl_certificate_key server.pem;\n"
    );
    for (index, (setup, _)) in setups.iter().enumerate() {
        write(&format!("{index}.ca"), &setup.ca);
        haproxy += &format!(
            " bind {} ssl crt server.pem verify required ca-file {index}.ca",
            address(0, index)
        );
        nginx += &format!(
            "server {{ listen {} ssl; ssl_client_certificate {index}.ca;",
            address(1, index)
        );
        if let Some(crl) = &setup.crl {
            write(&format!("{index}.crl"), crl);
            haproxy += &format!(" crl-file {index}.crl");
            nginx += &format!(" ssl_crl {index}.crl;");
        }
        haproxy += "\n";
        nginx += " return ok; }\n";
    }
    write("server.pem", ECDSA);
    write("haproxy.cfg", &haproxy);
    write("nginx.conf", &(nginx + "}\n"));

    let run = |proxy, program: &str, arguments: &str, request: &[u8]| {
        let (log, mut command) = (write("log", ""), Command::new(program));
        command
            .args(arguments.split(' '))
            .current_dir(&directory)
            .stderr(File::create(&log).unwrap());
        let mut process = Process(command.spawn().expect("haproxy and nginx are installed"));
        let admits = |(index, (setup, version)): (_, &(Setup, _))| {
            let socket = connect(address(proxy, index), &mut process);
            let socket =
                socket.unwrap_or_else(|| panic!("{program}: {:?}", fs::read_to_string(&log)));
            responds(socket, setup.client(*version), request)
        };
        setups.iter().enumerate().map(admits).collect::<Vec<_>>()
    };
    let haproxy = run(0, "haproxy", "-f haproxy.cfg", b"GET / HTTP/1.0\r\n\r\n");
    let nginx = run(1, "nginx", "-e stderr -p . -c nginx.conf", b"");
    haproxy.into_iter().zip(nginx).map(Into::into).collect()
}

fn connect(address: SocketAddr, process: &mut Process) -> Option<TcpStream> {
    let deadline = time::Instant::now() + TIMEOUT;
    while time::Instant::now() < deadline && process.0.try_wait().unwrap().is_none() {
        match TcpStream::connect(address) {
            Ok(socket) => return Some(socket),
            Err(_) => thread::sleep(Duration::from_millis(20)),
        }
    }
    None
}

fn responds(socket: TcpStream, config: ClientConfig, request: &[u8]) -> bool {
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_nodelay(true).unwrap();
    let tls = ClientConnection::new(Arc::new(config), SERVER_NAME.try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(tls, socket);
    let result = stream.write_all(request).and_then(|()| stream.read_exact(&mut [0]));
    result.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::WouldBlock)).is_ok()
}
