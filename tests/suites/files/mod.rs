//! Files of rows through a running cluster. Every format and dtype makes a bit-exact round trip,
//! and a refused file leaves nothing behind.

mod foreign;
mod interrupted;
mod keys;
mod last_checks;
mod options;
mod refused;
mod resized;
mod round_trips;
mod state;
mod steps;
mod strings;

use std::path::PathBuf;

use mneme_tests::{Dev, Fleet, Mneme};
use serde_json::Value;

/// A running cluster and its folder.
struct Site {
    dev: Fleet,
    mneme: Mneme,
}

impl Site {
    fn start() -> Self {
        Self::of(Dev::start())
    }

    /// Starts one node with the pool `memory`.
    fn with(memory: &str) -> Self {
        Self::of(Dev::start_with(&["--nodes", "1", "--memory", memory]))
    }

    fn of(dev: Fleet) -> Self {
        let mneme = dev.mneme();
        Self { dev, mneme }
    }

    /// A path for a file of the test.
    fn path(&self, name: &str) -> PathBuf {
        let folder = self.dev.path("files");
        std::fs::create_dir_all(&folder).expect("a folder");
        folder.join(name)
    }

    /// The path of a test file, as a string.
    fn text(&self, name: &str) -> String {
        self.path(name).to_str().expect("UTF-8").to_owned()
    }

    /// Writes a file, in a folder where its name has one.
    fn write(&self, name: &str, bytes: &[u8]) -> String {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("it has one")).expect("a folder");
        std::fs::write(path, bytes).expect("writable");
        self.text(name)
    }

    /// The values of rows, as `pull --json` shows them.
    fn values(&self, table: &str, keys: &str) -> Vec<Value> {
        let pulled = self.mneme.json(&["pull", table, "--keys", keys]);
        let rows = pulled["rows"].as_array().expect("rows");
        rows.iter().map(|row| row["values"].clone()).collect()
    }

    /// Runs a command line without quoting in the folder of the files, and returns what it printed.
    fn line(&self, line: &str) -> String {
        let output = self.dev.mneme().in_folder(self.path("")).ok(line);
        output.stdout + &output.stderr
    }

    fn drop_table(&self, table: &str) {
        self.mneme.ok(&["table", "drop", table]);
    }

    /// Imports a file as a new table, which must be refused in one line that has `words`, and
    /// must leave no table.
    fn refused(&self, file: &str, more: &[&str], words: &[&str]) {
        let import = [&["import", "bad", file, "--create", "--seal"], more].concat();
        self.mneme.refused(1, &import, words);
        assert_eq!(self.mneme.listed_table("bad"), None, "{file} left a table");
    }
}

/// A file of the kept corpora, written by another program: numpy, pyarrow.
fn kept(format: &str, name: &str) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    std::fs::read(path.join(format).join(name)).expect("a file of the corpus")
}
