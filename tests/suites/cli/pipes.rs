//! Commands whose output nobody reads any more, as in `mneme demo 2>&1 | head`.

use std::path::Path;

use mneme_tests::process::command;
use tempfile::TempDir;

/// Runs a command whose stdout and stderr are a pipe without a reader.
fn exit_code(folder: &Path, line: &str) -> Option<i32> {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut mneme = command(folder);
    mneme.current_dir(folder).env("TMPDIR", folder);
    mneme.stdout(writer.try_clone().unwrap()).stderr(writer);
    mneme.args(line.split(' ')).status().unwrap().code()
}

#[test]
fn a_closed_pipe_changes_no_exit_code() {
    let folder = TempDir::new().unwrap();
    for (line, code) in [
        ("--help", 0),
        ("completions bash", 0),
        ("--json completions bash", 0),
        ("--no-such-option", 2),
        // The demo prints its first line before it opens the file. A panic would give 101.
        ("demo --table absent.safetensors --tensor w", 1),
    ] {
        assert_eq!(exit_code(folder.path(), line), Some(code), "{line}");
    }
}
