//! What all clusters of separate processes share: a folder with an authority, certificates and a
//! `client.toml`, and the clients that use them. Everything here panics on failure.

use std::path::{Path, PathBuf};

use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, PathChoice};
use tempfile::TempDir;

use crate::command::Mneme;

/// The files of one cluster. `Fleet` adds the processes, and dereferences to this.
pub struct ClusterFolder {
    /// The addresses of the catalogue's members.
    pub(crate) addresses: Vec<String>,
    config: PathBuf,
    folder: TempDir,
}

impl ClusterFolder {
    /// Makes the authority, the certificate `admin`, and the `client.toml`.
    pub(crate) fn new(addresses: Vec<String>) -> Self {
        let folder = TempDir::new().expect("a temporary directory");
        Mneme::new().in_folder(folder.path()).ok("cert init ca");
        let config = folder.path().join("client.toml");
        let files = Self {
            addresses,
            config,
            folder,
        };
        files.issue("admin", "admin");
        files.write_config("client", "admin", &files.addresses);
        files
    }

    /// Issues a certificate into `certs/NAME`.
    pub fn issue(&self, role: &str, name: &str) {
        let line = format!("cert issue {name} --authority ca --role {role} --out certs/{name}");
        Mneme::new().in_folder(self.folder()).ok(&line);
    }

    /// Writes `NAME.toml` for a client with the certificate `cert`, and returns its path.
    pub(crate) fn write_config(&self, name: &str, cert: &str, members: &[String]) -> PathBuf {
        let config = self.path(&format!("{name}.toml"));
        let text = format!("catalogue = {members:?}\nidentity = \"certs/{cert}\"\n");
        std::fs::write(&config, text).expect("writable");
        config
    }

    /// Issues a certificate of the role client, and returns a configuration file that uses it.
    #[must_use]
    pub fn principal(&self, name: &str) -> PathBuf {
        self.issue("client", name);
        self.write_config(name, name, &self.addresses)
    }

    /// `--data` and `--cert` with absolute paths, quoted for a shell.
    pub(crate) fn path_options(&self, data: &Path, cert: &str) -> String {
        let cert = self.path("certs").join(cert);
        format!("--data '{}' --cert '{}'", data.display(), cert.display())
    }

    /// The folder itself; `certs/NAME` and `ca` are in it.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A file of the folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    /// The `client.toml` of the client `admin`.
    #[must_use]
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// A new client with the certificate `admin`.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client_by(PathChoice::Auto)
    }

    /// A new client with the certificate `admin` that uses this path.
    #[must_use]
    pub fn client_by(&self, path: PathChoice) -> Client {
        connect_with(&self.config, |config| config.path = path)
    }
}

/// A new client with the configuration in `file`.
#[must_use]
pub fn connect(file: &Path) -> Client {
    connect_with(file, |_| ())
}

/// A new client with the configuration in `file`, after `change` has edited it.
pub fn connect_with(file: &Path, change: impl FnOnce(&mut ClientConfig)) -> Client {
    let mut config = ClientConfig::load(file).expect("a valid client.toml");
    change(&mut config);
    Client::connect(config).expect("the catalogue answers")
}
