//! Generates a test CA and certificates with openssl.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A set of certificates in a directory, which must outlive all clones of this value.
#[derive(Clone)]
pub struct Certificates {
    directory: PathBuf,
}

impl Certificates {
    /// Creates a CA in an empty directory and issues certificates for `etcd` and `node`.
    pub fn generate(directory: &Path) -> Certificates {
        let this = Certificates { directory: directory.to_owned() };
        std::fs::create_dir_all(directory).unwrap();
        this.openssl("req -x509 -subj /CN=authority -keyout ca.key -out ca.pem");
        // etcd's gateway connects to etcd as a client, so this certificate also needs `clientAuth`.
        this.issue("etcd", "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth");
        this.issue("node", "extendedKeyUsage=clientAuth");
        this
    }

    pub fn ca(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    pub fn cert_path(&self, name: &str) -> PathBuf {
        self.directory.join(name).with_extension("pem")
    }

    pub fn key_path(&self, name: &str) -> PathBuf {
        self.directory.join(name).with_extension("key")
    }

    fn issue(&self, name: &str, extensions: &str) {
        std::fs::write(self.directory.join("extensions"), extensions).unwrap();
        self.openssl(&format!("req -subj /CN={name} -keyout {name}.key -out {name}.csr"));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -CAcreateserial \
             -extfile extensions -out {name}.pem"
        ));
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.current_dir(&self.directory).args(arguments.split_whitespace());
        if arguments.starts_with("req") {
            command.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
        }
        let output = command.output().expect("cannot run openssl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
