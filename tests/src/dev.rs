//! Starts a [`Fleet`] as one `mneme dev`, with free ports. Everything here panics on failure.

use std::path::Path;

use tempfile::TempDir;

use crate::command::Mneme;
use crate::fleet::Fleet;
use crate::process::Process;

/// The fleet whose members and nodes all run in one `mneme dev`.
pub struct Dev;

impl Dev {
    /// Starts two nodes, and waits until they serve.
    #[must_use]
    pub fn start() -> Fleet {
        Self::start_with(&["--nodes", "2", "--memory", "dram:1GiB"])
    }

    /// Starts `mneme dev` with these options.
    #[must_use]
    pub fn start_with(options: &[&str]) -> Fleet {
        Self::start_in(None, options)
    }

    /// Starts `mneme dev` with these options, in a network namespace if one is named.
    #[must_use]
    pub fn start_in(namespace: Option<String>, options: &[&str]) -> Fleet {
        let data = TempDir::new().expect("a temporary directory");
        Fleet::of_dev(data, namespace, options)
    }

    /// Starts `mneme dev` on an existing data directory.
    #[must_use]
    pub fn over(data: TempDir, options: &[&str]) -> Fleet {
        Fleet::of_dev(data, None, options)
    }

    /// Checks that `mneme dev` refuses the pool `memory` with a line that has all of `parts`, and
    /// returns the line.
    pub fn refuses_pool(memory: &str, parts: &[&str]) -> String {
        let folder = TempDir::new().expect("a temporary directory");
        let options = ["--memory".into(), memory.into()];
        let arguments = Self::arguments(&folder.path().join("dev"), &options);
        Mneme::new().refused(1, &arguments, parts).stderr
    }

    /// The arguments of a `mneme dev` over `data`; ports are free ones unless `options` say.
    #[must_use]
    pub fn arguments(data: &Path, options: &[String]) -> Vec<String> {
        let data = data
            .to_str()
            .expect("temporary directories are UTF-8")
            .to_owned();
        let mut args = vec!["dev".to_owned(), "--data".into(), data];
        args.extend(options.iter().cloned());
        for option in ["--listen", "--http"] {
            if !options.iter().any(|o| o == option) {
                args.extend([option.to_owned(), "127.0.0.1:0".into()]);
            }
        }
        args
    }
}

/// How a fleet's `mneme dev` is started.
pub(crate) struct DevSetup {
    pub(crate) options: Vec<String>,
    pub(crate) namespace: Option<String>,
}

impl DevSetup {
    /// Starts the process on the directory `data`, and waits until it serves.
    pub(crate) fn start(&self, data: &Path) -> Process {
        let arguments = Dev::arguments(data, &self.options);
        let mut process = Process::start_in(self.namespace.as_deref(), "mneme dev", arguments);
        process.line("ready config=");
        process
    }
}
