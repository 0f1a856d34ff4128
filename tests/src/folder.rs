//! A cluster's folder with an authority, certificates and a `client.toml`, and the clients that use
//! them. Everything here panics on failure.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mneme_client::blocking::Client;
use mneme_client::{CatalogueError, ClientConfig, ClientError, PathChoice};
use tempfile::TempDir;

use crate::command::Mneme;
use crate::limits::SOON;
use crate::wait::wait_for;

/// The files of one cluster. `Fleet` adds the processes, and dereferences to this.
pub struct ClusterFolder {
    /// The addresses of the catalogue's members. Empty for `mneme dev`, which chooses its own.
    pub(crate) addresses: Vec<String>,
    /// The authority's folder, relative to this one.
    authority: &'static str,
    /// The folder of the certificate that `config` names, relative to this one.
    identity: &'static str,
    /// The deadline of clients, if not that of `config`.
    deadline: Option<Duration>,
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
            authority: "ca",
            identity: "certs/admin",
            deadline: None,
            config,
            folder,
        };
        files.issue("admin", "admin");
        files.write_config("client", &files.addresses);
        files
    }

    /// The data directory of a `mneme dev`, which writes the files itself.
    pub(crate) fn of_dev(folder: TempDir) -> Self {
        Self {
            addresses: Vec::new(),
            authority: "certs/authority",
            identity: "certs/client",
            // A large call takes an unoptimized build on a busy machine more than the default.
            deadline: Some(SOON),
            config: folder.path().join("client.toml"),
            folder,
        }
    }

    /// Issues a certificate into `certs/NAME`.
    pub fn issue(&self, role: &str, name: &str) {
        self.issue_with(name, &format!("--role {role}"));
    }

    fn issue_with(&self, name: &str, options: &str) {
        let authority = self.authority;
        let line =
            format!("cert issue {name} --authority {authority} --out certs/{name} {options}");
        Mneme::new().in_folder(self.folder()).ok(&line);
    }

    /// Writes `NAME.toml` for an administrator who knows these members, and returns its path.
    pub(crate) fn write_config(&self, name: &str, members: &[String]) -> PathBuf {
        let config = self.path(&format!("{name}.toml"));
        let text = format!("catalogue = {members:?}\nidentity = {:?}\n", self.identity);
        std::fs::write(&config, text).expect("writable");
        config
    }

    /// Copies `client.toml` to `NAME.toml` with `from` replaced by `to`, and returns its path.
    #[must_use]
    pub fn changed_config(&self, name: &str, from: &str, to: &str) -> PathBuf {
        let text = std::fs::read_to_string(&self.config).expect("a client.toml");
        let config = self.path(&format!("{name}.toml"));
        std::fs::write(&config, text.replace(from, to)).expect("writable");
        config
    }

    /// Writes `NAME.toml` for a client with the certificate in `certs/NAME`, and returns its path.
    #[must_use]
    pub fn config_for(&self, name: &str) -> PathBuf {
        self.changed_config(name, self.identity, &format!("certs/{name}"))
    }

    /// Issues a certificate of the role client, and returns a configuration file that uses it.
    #[must_use]
    pub fn principal(&self, name: &str) -> PathBuf {
        self.issue("client", name);
        self.config_for(name)
    }

    /// Like [`ClusterFolder::principal`], with `tenant` in the certificate but not in the file.
    #[must_use]
    pub fn principal_in(&self, name: &str, tenant: Option<&str>) -> PathBuf {
        let option = tenant.map_or_else(String::new, |tenant| format!("--tenant {tenant}"));
        self.issue_with(name, &option);
        self.config_for(name)
    }

    /// `--data` and `--cert` with absolute paths, quoted for a shell.
    pub(crate) fn path_options(&self, data: &Path, cert: &str) -> String {
        let cert = self.path("certs").join(cert);
        format!("--data '{}' --cert '{}'", data.display(), cert.display())
    }

    /// The folder itself, in which commands run. For `mneme dev` it is the data directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A file of the folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    /// The `client.toml` of an administrator.
    #[must_use]
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// A new client with an administrator's certificate.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client_by(PathChoice::Auto)
    }

    /// A table's folder in the data directory `node`, relative to the cluster's folder.
    ///
    /// # Panics
    /// If there is no such table.
    #[must_use]
    pub fn table_folder(&self, node: &str, table: &str) -> String {
        format!(
            "{node}/tables/{}",
            self.client().table(table).expect(table).id()
        )
    }

    /// A new client with an administrator's certificate that uses this path.
    #[must_use]
    pub fn client_by(&self, path: PathChoice) -> Client {
        connect_with(&self.config, |config| {
            config.path = path;
            config.deadline = self.deadline.unwrap_or(config.deadline);
        })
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
    // On a busy host, dozens of handshakes at once can take longer than one attempt may.
    wait_for(SOON, "the catalogue's answer", || {
        match Client::connect(config.clone()) {
            Err(ClientError::Catalogue(error @ CatalogueError::Unreachable { .. })) => {
                eprintln!("{error}");
                None
            }
            connected => Some(connected.expect("the catalogue answers")),
        }
    })
}
