//! Runs `mneme` commands to completion and captures their output and exit code.

use std::ffi::OsStr;
use std::fs::File;
use std::path::PathBuf;

use serde_json::Value;
use tempfile::TempDir;

use crate::limits::COMMAND;
use crate::process;
use crate::wait::wait_for;

/// The arguments of a command: a line that is split at white space, or a list of single arguments.
pub trait Arguments {
    /// The arguments one by one.
    fn words(&self) -> Vec<&OsStr>;
}

impl Arguments for str {
    fn words(&self) -> Vec<&OsStr> {
        self.split_whitespace().map(OsStr::new).collect()
    }
}

impl Arguments for String {
    fn words(&self) -> Vec<&OsStr> {
        self.as_str().words()
    }
}

impl<S: AsRef<OsStr>> Arguments for [S] {
    fn words(&self) -> Vec<&OsStr> {
        self.iter().map(AsRef::as_ref).collect()
    }
}

impl<S: AsRef<OsStr>, const N: usize> Arguments for [S; N] {
    fn words(&self) -> Vec<&OsStr> {
        self.as_slice().words()
    }
}

impl<S: AsRef<OsStr>> Arguments for Vec<S> {
    fn words(&self) -> Vec<&OsStr> {
        self.as_slice().words()
    }
}

/// Runs commands, against a cluster where one is named.
#[derive(Debug, Clone, Default)]
pub struct Mneme {
    config: Option<PathBuf>,
    folder: Option<PathBuf>,
    namespace: Option<String>,
}

/// The result of a finished command.
#[derive(Debug, Clone)]
pub struct Output {
    /// The command line, for messages.
    pub line: String,
    /// The command's exit code; -1 after a signal.
    pub code: i32,
    /// Everything on stdout.
    pub stdout: String,
    /// Everything on stderr.
    pub stderr: String,
}

impl Mneme {
    /// Commands without a cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Commands on the cluster of this `client.toml`.
    #[must_use]
    pub fn on(config: impl Into<PathBuf>) -> Self {
        Self {
            config: Some(config.into()),
            ..Self::default()
        }
    }

    /// Runs the commands in a network namespace.
    #[must_use]
    pub fn in_namespace(mut self, namespace: String) -> Self {
        self.namespace = Some(namespace);
        self
    }

    /// Runs the commands in `folder`.
    #[must_use]
    pub fn in_folder(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = Some(folder.into());
        self
    }

    /// Runs one command to its end.
    ///
    /// # Panics
    /// If it does not end.
    pub fn run(&self, args: &(impl Arguments + ?Sized)) -> Output {
        let home = TempDir::new().expect("a temporary directory");
        let (out, err) = (home.path().join("stdout"), home.path().join("stderr"));
        let mut command = match &self.namespace {
            Some(namespace) => process::command_in(namespace, home.path()),
            None => process::command(home.path()),
        };
        if let Some(config) = &self.config {
            command.env("MNEME_CONFIG", config);
        }
        if let Some(folder) = &self.folder {
            command.current_dir(folder);
        }
        let args = args.words();
        let words = Vec::from_iter(args.iter().map(|word| word.to_string_lossy()));
        let line = format!("mneme {}", words.join(" "));
        let mut child = command
            .args(args)
            .stdout(File::create(&out).expect("a new file"))
            .stderr(File::create(&err).expect("a new file"))
            .spawn()
            .expect("the binary starts");
        let status = wait_for(COMMAND, &format!("the end of `{line}`"), || {
            child.try_wait().expect("it is our child")
        });
        let text =
            |path| String::from_utf8(std::fs::read(path).expect("it was written")).expect("UTF-8");
        Output {
            line,
            code: status.code().unwrap_or(-1),
            stdout: text(out),
            stderr: text(err),
        }
    }

    /// Runs a command that must succeed.
    ///
    /// # Panics
    /// If it does not, with what it said.
    pub fn ok(&self, args: &(impl Arguments + ?Sized)) -> Output {
        let output = self.run(args);
        assert_eq!(output.code, 0, "{output:#?}");
        output
    }

    /// Runs a command with `--json` that must succeed, and parses its answer.
    ///
    /// # Panics
    /// If it fails or prints anything but JSON.
    pub fn json(&self, args: &(impl Arguments + ?Sized)) -> Value {
        let mut all = args.words();
        all.push(OsStr::new("--json"));
        self.ok(&all).json()
    }

    /// A table's entry in `table list`.
    #[must_use]
    pub fn listed_table(&self, name: &str) -> Option<Value> {
        let list = self.json("table list");
        let tables = list["tables"].as_array().expect("a list");
        tables.iter().find(|table| table["name"] == name).cloned()
    }

    /// Checks that `table list` is empty.
    #[track_caller]
    pub fn assert_no_tables(&self) {
        assert_eq!(self.json("table list")["tables"], Value::Array(vec![]));
    }

    /// The state of a table, as `table list` shows it.
    ///
    /// # Panics
    /// If the table is not listed.
    #[must_use]
    pub fn table_state(&self, name: &str) -> String {
        let table = self.listed_table(name).expect("it is listed");
        table["state"].as_str().expect("a word").to_owned()
    }

    /// Runs a command that must be refused with `code`: one line on stderr that holds every one
    /// of `words`, nothing on stdout.
    ///
    /// # Panics
    /// If the command is not refused in that way.
    pub fn refused(&self, code: i32, args: &(impl Arguments + ?Sized), words: &[&str]) -> Output {
        let output = self.run(args);
        assert_eq!(output.code, code, "{output:#?}");
        assert_eq!(output.stdout, "", "{output:#?}");
        for word in words {
            assert!(
                output.stderr.contains(word),
                "'{word}' is not in {output:#?}"
            );
        }
        if code == 1 {
            assert_eq!(output.stderr.trim_end().lines().count(), 1, "{output:#?}");
        }
        output
    }
}

impl Output {
    /// The command's stdout as JSON.
    ///
    /// # Panics
    /// If stdout is not JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e} in {self:#?}"))
    }
}
