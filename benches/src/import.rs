//! How fast a file becomes a served table, against `cp` of the same file.
//!
//! `mneme import --create --seal` checks the file, moves its rows into the nodes' memory, has each
//! node write its shards to its data directory and wait for the disk, and publishes. So `cp` is
//! measured bare, and with a wait for the disk.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::peers::mneme;
use crate::report::median;
use crate::workload::fill_row;

/// Bytes of a row: 256 f32.
const ROW_BYTES: usize = 1024;

/// The measured rates of one method of moving the file.
#[derive(Debug)]
pub struct Moved {
    /// The method's name.
    pub name: &'static str,
    /// Bytes a second of each round.
    pub bytes_per_s: Vec<f64>,
}

impl Moved {
    /// The median round, in GB/s.
    #[must_use]
    pub fn median_gb_per_s(&self) -> f64 {
        median(&self.bytes_per_s, |rate| *rate).map_or(0.0, |rate| rate / 1e9)
    }

    fn time(&mut self, bytes: u64, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let start = Instant::now();
        work()?;
        self.bytes_per_s
            .push(bytes as f64 / start.elapsed().as_secs_f64());
        Ok(())
    }
}

/// Writes a safetensors file with `bytes` of rows, then times each method once per round.
///
/// # Errors
/// When the disk is full, or the import fails.
pub fn run(bytes: u64, rounds: u32) -> Result<Vec<Moved>> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("rows.safetensors");
    let rows = bytes / ROW_BYTES as u64;
    write_file(&file, rows).with_context(|| file.display().to_string())?;
    let copy = folder.path().join("copy");
    // The pool must hold a table and its predecessor, which is freed while the next is loaded.
    let dev = mneme::start(&format!("dram:{}", 3 * bytes));
    let command = dev.mneme();
    let path = file.to_str().context("temporary folders are UTF-8")?;
    let mut moved = ["cp", "cp and sync", "mneme import"].map(|name| Moved {
        name,
        bytes_per_s: Vec::new(),
    });
    for _ in 0..rounds {
        let [bare, synced, import] = &mut moved;
        bare.time(bytes, || run_command("cp", &[&file, &copy]))?;
        std::fs::remove_file(&copy)?;
        synced.time(bytes, || {
            run_command("cp", &[&file, &copy])?;
            run_command("sync", &[&copy])
        })?;
        std::fs::remove_file(&copy)?;
        import.time(bytes, || {
            command.ok(&["import", "rows", path, "--create", "--seal"]);
            Ok(())
        })?;
        command.ok("table drop rows");
    }
    Ok(moved.into())
}

fn run_command(program: &str, paths: &[&Path]) -> Result<()> {
    let status = Command::new(program)
        .args(paths)
        .status()
        .context(program.to_owned())?;
    ensure!(status.success(), "{program} failed");
    Ok(())
}

/// Writes one f32 tensor. Its bit patterns are arbitrary, because import copies rows unchanged.
fn write_file(path: &Path, rows: u64) -> Result<()> {
    let data = rows * ROW_BYTES as u64;
    let mut header = format!(
        r#"{{"rows":{{"dtype":"F32","shape":[{rows},{}],"data_offsets":[0,{data}]}}}}"#,
        ROW_BYTES / 4
    );
    // Pad the header so that the data starts at a multiple of 8, as safetensors writers do.
    while header.len() % 8 != 0 {
        header.push(' ');
    }
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(header.as_bytes())?;
    let mut row = [0; ROW_BYTES];
    for key in 0..rows {
        fill_row(key, &mut row);
        file.write_all(&row)?;
    }
    file.into_inner()?.sync_all()?;
    Ok(())
}
