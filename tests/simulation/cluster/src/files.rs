//! Wrong files in the directory of a process: an earlier copy, a damaged bit, or none.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use mneme_proto::ids::TableId;

use crate::ledger::{Ledger, below};
use crate::machine::Machine;

/// No bit is flipped in this many bytes at the end of a log segment. Damage there looks like a torn
/// write, and is noticed only if the node has reported those entries.
const LAST_WRITE_BYTES: usize = 8 << 10;

/// How many bytes, starting at the damaged one, are compared to see if the damage is still there.
const CONTEXT_BYTES: usize = 32;

/// The end of a sealed file that holds only rows, if the shard has any.
const LAST_ROWS_BYTES: usize = 256;

/// Puts the right files back.
pub type Undo = Box<dyn FnOnce(&Machine, &Ledger) -> io::Result<()>>;

/// The names in a folder, in an order that is the same in every run.
fn paths_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    DirBuilder::new().mode(0o700).create(to)?;
    let copy = |path: &PathBuf| copy(path, &to.join(path.file_name().expect("a name")));
    paths_in(from)?.iter().try_for_each(copy)
}

/// Copies the directory for [`use_old_copy`].
pub fn keep_copy(machine: &Machine) -> io::Result<()> {
    copy(&machine.data(), &machine.data().with_extension("old"))
}

pub fn use_old_copy(machine: &Machine) -> io::Result<Undo> {
    let [old, wrong, right] = ["old", "wrong", "right"].map(|e| machine.data().with_extension(e));
    copy(&machine.data(), &right)?;
    copy(&old, &wrong)?;
    machine.disk.borrow_mut().replace(&wrong)?;
    Ok(Box::new(move |machine, _| {
        machine.disk.borrow_mut().replace(&right)
    }))
}

fn files_in(path: PathBuf, found: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        return (paths_in(&path)?.into_iter()).try_for_each(|path| files_in(path, found));
    }
    found.push(path);
    Ok(())
}

/// Flips a bit in any file.
pub fn flip_a_bit(machine: &Machine) -> io::Result<Undo> {
    let mut files = Vec::new();
    files_in(machine.data(), &mut files)?;
    flip_in_one_of(files, usize::MAX)
}

/// Flips a bit in the record of a table's mutable copies.
pub fn damage_a_record(machine: &Machine) -> io::Result<Undo> {
    let mut files = Vec::new();
    files_in(machine.data(), &mut files)?;
    files.retain(|path| path.ends_with("mutable"));
    flip_in_one_of(files, usize::MAX)
}

/// Flips a bit in the rows or the checksum file of a shard on disk, if the machine has one.
pub fn flip_a_served_bit(machine: &Machine) -> io::Result<Undo> {
    let mut files = Vec::new();
    files_in(machine.data(), &mut files)?;
    files.retain(|path| path.extension().is_some_and(|end| end == "sums"));
    files.extend(Vec::from_iter(
        files.iter().map(|sums| sums.with_extension("")),
    ));
    files.retain(|path| path.exists() && path.iter().any(|part| part == "sealed"));
    flip_in_one_of(files, LAST_ROWS_BYTES)
}

/// Flips a bit in a file's `last_bytes`. It spares zeros, since most of them are unused room.
fn flip_in_one_of(mut files: Vec<PathBuf>, last_bytes: usize) -> io::Result<Undo> {
    if files.is_empty() {
        return Ok(Box::new(|_, _| Ok(())));
    }
    let path = files.swap_remove(below(files.len() as u64) as usize);
    let mut bytes = fs::read(&path)?;
    let first = bytes.len().saturating_sub(last_bytes);
    let mut used = Vec::from_iter((first..bytes.len()).filter(|at| bytes[*at] != 0));
    if path.extension().is_some_and(|end| end == "segment") {
        let end = used.last().copied().unwrap_or(0);
        used.retain(|at| at + LAST_WRITE_BYTES < end);
    }
    let Some(&at) = used.get(below(used.len().max(1) as u64) as usize) else {
        return Ok(Box::new(|_, _| Ok(())));
    };
    let (right, context) = (bytes[at], at..bytes.len().min(at + CONTEXT_BYTES));
    bytes[at] ^= 1 << below(8);
    tracing::warn!("byte {at} of {} is damaged", path.display());
    let write = move |path: &Path, byte| {
        let file = File::options().write(true).open(path)?;
        file.write_all_at(&[byte], at as u64)
    };
    write(&path, bytes[at])?;
    Ok(Box::new(move |_, ledger| {
        let now = fs::read(&path).unwrap_or_default();
        if now.get(context.clone()) == Some(&bytes[context]) {
            return write(&path, right);
        }
        if path.ends_with("mutable") {
            let table = path.iter().nth_back(1);
            let table = table.and_then(|folder| folder.to_str()?.parse().ok());
            let table = TableId(table.expect("a table's folder"));
            ledger.lost_records.borrow_mut().push(table);
            ledger.count("a damaged record was replaced");
        }
        Ok(())
    }))
}

/// Gives the machine an empty disk.
pub fn wipe(machine: &Machine) -> io::Result<()> {
    let empty = machine.data().with_extension("empty");
    DirBuilder::new().mode(0o700).create(&empty)?;
    machine.has_lost_disk.set(true);
    machine.disk.borrow_mut().replace(&empty)
}
