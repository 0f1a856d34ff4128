//! Crashes, full disks and damaged files.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use mneme_proto::snapshot::StoredFile;
use rustix::io::Errno;

use super::*;
use crate::store::directory::{Directory, Step};
use crate::store::{Backend, Upload};

thread_local! {
    /// The steps so far, each with the end of its file's name.
    static STEPS: RefCell<Vec<(Step, String)>> = const { RefCell::new(Vec::new()) };
    /// The number of the first step that fails, and whether all later ones fail too.
    static FAULT: Cell<(usize, bool)> = const { Cell::new((usize::MAX, false)) };
}

fn before(step: Step, path: &Path) -> io::Result<()> {
    let end = path.extension().filter(|_| step != Step::SyncFolder);
    let end = end.map_or("folder".into(), |end| end.to_string_lossy().into_owned());
    let number = STEPS.with_borrow(Vec::len);
    let (first, is_crash) = FAULT.get();
    STEPS.with_borrow_mut(|steps| steps.push((step, end)));
    if number == first || is_crash && number > first {
        Err(Errno::NOSPC.into())
    } else {
        Ok(())
    }
}

/// A store whose step number `first` fails. After a crash, so do all later ones.
fn failing(folder: &Path, first: usize, is_crash: bool) -> Store {
    STEPS.take();
    FAULT.set((first, is_crash));
    let mut directory = Directory::new(folder);
    directory.before = before;
    Store::over("place", directory)
}

fn has_failed() -> bool {
    STEPS.with_borrow(Vec::len) > FAULT.get().0
}

/// This order ensures that a manifest survives a power failure only with all its files.
#[test]
fn every_file_is_durable_before_the_manifest_has_its_name() {
    let (folder, _) = place();
    let store = failing(folder.path(), usize::MAX, false);
    take(&store, 1, None, &changed()).unwrap();
    let steps = STEPS.take();
    let is_ordering = |step: &Step| !matches!(step, Step::Create | Step::Write);
    let order = steps.iter().filter(|(step, _)| is_ordering(step));
    let order = Vec::from_iter(order.map(|(step, end)| format!("{step:?} {end}")));
    assert_eq!(
        order.join(", "),
        "Rename unfinished, SyncFolder folder, \
         Sync rows, Rename rows, SyncFolder folder, \
         Sync index, Rename index, SyncFolder folder, \
         Sync snapshot, Rename snapshot, SyncFolder folder, Remove unfinished"
    );
    for (at, (_, end)) in steps
        .iter()
        .enumerate()
        .filter(|(_, (step, _))| *step == Step::Sync)
    {
        assert!(!steps[at..].contains(&(Step::Write, end.clone())), "{end}");
    }
}

#[test]
fn a_crash_at_any_step_leaves_only_whole_snapshots() {
    for first in 0.. {
        let (folder, store) = place();
        take(&store, 1, None, &rows(0..40, 1)).unwrap();
        let crashing = failing(folder.path(), first, true);
        let taken = take(&crashing, 2, Some(1), &changed());
        let _ = taken.as_ref().map(|_| delete(&crashing, 1));
        let is_complete = |info: &SnapshotInfo| info.state == SnapshotState::Complete;
        let complete = Vec::from_iter(list(&store).into_iter().filter(is_complete));
        for info in &complete {
            let expected = [rows(0..40, 1), changed()];
            let number = info.created_ms;
            assert_eq!(read(&store, number).unwrap(), expected[number as usize - 1]);
        }
        let newest = complete.last().expect("a snapshot is left").created_ms;
        assert!(taken.is_err() || newest == 2, "step {first}");
        // The next snapshot succeeds, and deleting all of them frees what the crash has left.
        take(&store, 3, Some(newest), &rows(0..9, 3)).unwrap();
        let names = list(&store).into_iter().map(|info| info.name).collect();
        remove(&store, PlaceRequest::Delete { names }).unwrap();
        assert_eq!(data_files(&store), 0, "step {first}");
        if !has_failed() {
            return assert!(first > 30, "only {first} steps");
        }
    }
}

#[test]
fn a_full_disk_is_reported_and_leaves_no_files() {
    for first in 0.. {
        let (folder, store) = place();
        let full = failing(folder.path(), first, false);
        let Err(error) = take(&full, 1, None, &rows(0..12, 1)) else {
            return assert!(first > 20, "only {first} steps");
        };
        let line = error.to_string();
        assert!(
            line.starts_with("place/") && line.contains("No space left"),
            "{line}"
        );
        full.execute("ann", PlaceRequest::Abandon { id: SnapshotId(1) })
            .unwrap();
        match list(&store).len() {
            0 => assert_eq!(data_files(&store), 0, "step {first}"),
            // Only the last sync of the folder has failed.
            _ => assert_eq!(read(&store, 1).unwrap(), rows(0..12, 1)),
        }
    }
}

#[test]
fn any_flipped_bit_and_a_missing_last_byte_are_found() {
    let (folder, store) = place();
    take(&store, 1, None, &rows(0..20, 1)).unwrap();
    for name in [
        "s1.snapshot",
        "data/0000000000000001.0.rows",
        "data/0000000000000001.0.index",
    ] {
        let path = folder.path().join(name);
        let whole = fs::read(&path).unwrap();
        let flipped = (0..whole.len()).map(|at| {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            bytes
        });
        for bytes in flipped.chain([whole[..whole.len() - 1].to_vec(), Vec::new()]) {
            fs::write(&path, bytes).unwrap();
            let line = read(&store, 1).unwrap_err().to_string();
            let names_chunk = name.ends_with("snapshot") || line.contains("the chunk at offset");
            assert!(line.contains(name) && names_chunk, "{line}");
        }
        fs::write(&path, whole).unwrap();
    }
    fs::remove_file(folder.path().join("data/0000000000000001.0.rows")).unwrap();
    let on_missing_rows = take(&store, 2, Some(1), &rows(0..20, 1));
    let line = on_missing_rows.unwrap_err().to_string();
    assert!(line.ends_with("it is missing"), "{line}");
}

#[test]
fn a_manifest_of_a_newer_format_is_refused_and_no_file_is_freed() {
    let (folder, store) = place();
    take(&store, 1, None, &changed()).unwrap();
    let newer = r#"{"format": 4, "anything": []}"#;
    fs::write(folder.path().join("s2.snapshot"), newer).unwrap();
    assert!(matches!(
        read(&store, 2),
        Err(Error::Newer { found: 4, .. })
    ));
    let refused = prune(&store, 1).unwrap_err().to_string();
    assert!(refused.contains("nothing was deleted") && refused.contains("newer release"));
    assert!(delete(&store, 1).unwrap().warning.is_some());
    assert_eq!(data_files(&store), 2);
}

/// A directory that calls `on_list` with the number of each listing before it makes it.
#[derive(Debug)]
struct Interleaved {
    directory: Directory,
    root: PathBuf,
    listings: AtomicUsize,
    on_list: fn(usize, &Path),
}

impl Backend for Interleaved {
    fn create(&self, name: &str, bytes_max: u64) -> io::Result<Box<dyn Upload>> {
        self.directory.create(name, bytes_max)
    }

    fn put(&self, name: &str, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        self.directory.put(name, bytes, is_durable)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        self.directory.read(name, offset, bytes)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        (self.on_list)(self.listings.fetch_add(1, Ordering::Relaxed), &self.root);
        self.directory.list(folder)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.directory.remove(name)
    }

    fn sync_removals(&self) -> io::Result<()> {
        self.directory.sync_removals()
    }

    fn batch_bytes(&self) -> u64 {
        self.directory.batch_bytes()
    }
}

/// Before each step of one deletion in turn, a writer builds on a base that is then deleted too.
#[test]
fn concurrent_deletes_keep_the_base_files_of_a_writer() {
    thread_local! {
        static AT: Cell<usize> = const { Cell::new(0) };
        static WRITTEN: RefCell<Option<Manifest>> = const { RefCell::new(None) };
    }
    for at in 0.. {
        let (folder, store) = place();
        take(&store, 1, None, &rows(0..9, 1)).unwrap();
        take(&store, 2, None, &rows(0..40, 1)).unwrap();
        AT.set(at);
        let interleaved = Interleaved {
            directory: Directory::new(folder.path()),
            root: folder.path().to_owned(),
            listings: AtomicUsize::new(0),
            on_list: |number, root| {
                if number == AT.get() {
                    let store = Store::directory(root);
                    WRITTEN.set(Some(write(&store, 3, Some(2), &changed()).unwrap()));
                    delete(&store, 2).unwrap();
                }
            },
        };
        delete(&Store::over("place", interleaved), 1).unwrap();
        let Some(manifest) = WRITTEN.take() else {
            return assert!(at > 4, "only {at} listings");
        };
        commit(&store, &manifest).unwrap();
        assert_eq!(read(&store, 3).unwrap(), changed(), "listing {at}");
    }
}

/// A file interleaves the chunks of several shards if pushes change rows during the snapshot.
#[test]
fn the_hashes_of_a_shard_take_one_read_although_others_lie_between() {
    struct Counting<'a>(&'a Store, Cell<usize>);
    impl crate::Files for Counting<'_> {
        type Error = Error;

        fn place(&self) -> &str {
            self.0.place()
        }

        fn batch_bytes(&self) -> u64 {
            self.0.batch_bytes()
        }

        fn read(
            &self,
            file: &StoredFile,
            offset: u64,
            bytes: u64,
        ) -> Result<Option<Vec<u8>>, Error> {
            self.1.set(self.1.get() + 1);
            self.0.read(file, offset, bytes)
        }
    }
    let (_folder, store) = place();
    let id = SnapshotId(9);
    begin(&store, id, "mixed").unwrap();
    let file = FileId {
        snapshot: id,
        lane: 0,
    };
    let shape = table().shape();
    let mut writer = LaneWriter::new(&store, file, (shape, 200), Vec::new()).unwrap();
    let mut all = pieces(&rows(0..200, 0));
    all.sort_by_key(|piece| piece.rows.keys.first().map_or(u64::MAX, |key| key % 97));
    all.iter().for_each(|piece| writer.add(piece).unwrap());
    let shard = &writer.finish().unwrap().shards[0];
    let index = Index::read(&store, shard).unwrap();
    let files = Counting(&store, Cell::new(0));
    index.read_hashes(&files, shard, shape).unwrap();
    assert_eq!(files.1.get(), 1);
}
