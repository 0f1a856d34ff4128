//! The demo's first part: a real embedding table, imported, sealed, and equal to its file.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use mneme_admin::Import;
use mneme_admin::text::count;
use mneme_client::PullOptions;
use mneme_client::blocking::Client;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Line, Say, Timed};

/// The table's name.
pub const TABLE: &str = "words";

/// Rows that are compared with the file.
const COMPARED: usize = 1000;

/// The number of timed pulls, each of `COMPARED` rows.
const PULLS: usize = 300;

/// Imports `tensor` of the file at `path`, compares rows with the file, and times pulls.
pub fn show(
    client: &Client,
    path: &Path,
    tensor: &str,
    deadline: Option<Duration>,
    say: Say<'_>,
) -> anyhow::Result<Vec<Line>> {
    let begin = Instant::now();
    let import = Import::new(TABLE, path)
        .tensor(tensor.to_owned())
        .no_keys(true);
    let imported = import
        .create(true)
        .seal(true)
        .deadline(deadline)
        .run(client)?;
    let seconds = begin.elapsed().as_secs_f64();
    say(format!("{} in {seconds:.2} s", imported.summary()));

    let wanted = mneme_files::Wanted {
        tensor: Some(tensor),
        ..mneme_files::Wanted::default()
    };
    let mut file = mneme_files::open(path, &wanted)?;
    let rows = file.rows();
    let table = client.table(TABLE)?;
    let row_bytes = file.row_bytes();
    let mut rng = StdRng::seed_from_u64(1);
    let mut draw = || -> Vec<u64> { (0..COMPARED).map(|_| rng.random_range(0..rows)).collect() };
    let ids = draw();
    let mut pulled = vec![0; ids.len() * row_bytes];
    let options = PullOptions::default();
    table.pull(&ids, &mut pulled, &options)?;
    let mut row = vec![0; row_bytes];
    for (&id, got) in ids.iter().zip(pulled.chunks_exact(row_bytes)) {
        file.read(id, &mut row)?;
        if row != got {
            bail!(
                "row {id} of table '{TABLE}' differs from {}",
                path.display()
            );
        }
    }
    let compared = count(ids.len() as u64);
    say(format!(
        "{compared} random rows pulled: equal to the file bit for bit"
    ));

    let mut timed = Timed::new();
    for _ in 0..PULLS {
        let ids = draw();
        timed
            .call(|| table.pull(&ids, &mut pulled, &options))
            .context("pulling embeddings")?;
    }
    let what = format!("pull {COMPARED} embeddings of {row_bytes} B");
    Ok(vec![timed.line(what, COMPARED, row_bytes)])
}
