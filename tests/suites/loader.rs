//! Every source of a sealed version against every safeguard of the loader.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mneme_admin::snapshots::{DeltaExport, Place, Restore, Snapshot};
use mneme_admin::{EngramImport, Erase, Export, Import, JobOptions, Progress, Publish, RowKeys};
use mneme_client::blocking::Client;
use mneme_client::{PushMode, PushOptions, Values};
use mneme_proto::schema::Optimizer;
use mneme_tests::files::{Tensor, write_filled_npy, write_safetensors};
use mneme_tests::fleet::Fleet;
use mneme_tests::limits::{SOON, short_or_soak};
use mneme_tests::rows::{Rows, hashed, in_memory};
use mneme_tests::wait_until;

const ROWS: usize = 300;
/// The elements of the version that a table starts with, of the new one, and of a competitor's.
const OLD: f32 = 1.0;
const NEW: f32 = 2.0;
const OTHER: f32 = 3.0;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Source {
    File,
    Merge,
    Engram,
    Delta,
    Table,
    Through,
    Snapshot,
    Job,
    JobMerge,
}

const SOURCES: [Source; 9] = [
    Source::File,
    Source::Merge,
    Source::Engram,
    Source::Delta,
    Source::Table,
    Source::Through,
    Source::Snapshot,
    Source::Job,
    Source::JobMerge,
];

/// The options that every source has.
#[derive(Default, Clone, Copy)]
struct Options {
    min_rows: u64,
    /// Whether `force` is left out, which lets the row with NaN pass.
    is_checked: bool,
    if_version: Option<u64>,
    no_publish: bool,
}

/// A table, and its next version in the form of one source. One row of that version is NaN.
struct Case<'a> {
    fleet: &'a Fleet,
    client: Client,
    source: Source,
    name: String,
}

impl<'a> Case<'a> {
    fn new(fleet: &'a Fleet, source: Source) -> Self {
        let case = Self {
            fleet,
            client: fleet.client(),
            source,
            name: format!("{source:?}").to_lowercase(),
        };
        for stamp in [OLD, NEW, OTHER] {
            let values = Tensor::f32("values", &[ROWS, 1], Self::values(stamp));
            write_safetensors(&case.file(stamp), &[values]);
        }
        let (origin, place) = (case.origin(), case.place());
        for (stamp, snapshot) in [(OLD, "old"), (NEW, "new")] {
            case.import(&origin, stamp);
            Snapshot::new([&origin], place.clone())
                .name(snapshot)
                .run(&case.client)
                .unwrap();
        }
        let delta = DeltaExport::new(&origin, case.file(0.0), place.at("old"), place.at("new"));
        delta.run(None).unwrap();
        case.import(&case.name, OLD);
        case
    }

    fn values(stamp: f32) -> Vec<f32> {
        let mut values = vec![stamp; ROWS];
        values[1] = if stamp == NEW { f32::NAN } else { stamp };
        values
    }

    fn origin(&self) -> String {
        format!("{}-origin", self.name)
    }

    fn place(&self) -> Place {
        Place::Directory(self.fleet.path(&self.origin()))
    }

    /// The file of a version. That of 0 is the delta.
    fn file(&self, stamp: f32) -> PathBuf {
        self.fleet
            .path(&format!("{}-{stamp}.safetensors", self.name))
    }

    fn import(&self, name: &str, stamp: f32) -> u64 {
        let import = Import::new(name, self.file(stamp)).seal(true).force(true);
        let is_new = self.client.table(name).is_err();
        import.create(is_new).run(&self.client).unwrap().generation
    }

    /// The element of the first and the last row, which must be equal.
    fn served(&self) -> f32 {
        let rows = Rows::open(&self.client, &self.name).pull(&[0, ROWS as u64 - 1]);
        assert_eq!(rows[0], rows[1], "{:?}", self.source);
        rows[0]
    }

    fn is_untouched(&self) -> bool {
        let versions = self.client.table(&self.name).unwrap().versions().unwrap();
        self.served() == OLD && versions.staged.is_empty()
    }

    /// Makes the version, and returns the warnings. `at_step` gets each report of progress, and
    /// its number.
    fn run(
        &self,
        options: Options,
        mut at_step: impl FnMut(usize, Progress) -> ControlFlow<()>,
    ) -> Result<String, Box<dyn std::error::Error>> {
        let mut steps = 0..;
        let progress = &mut |now| at_step(steps.next().unwrap(), now);
        let (client, name, source) = (&self.client, &self.name, self.source);
        macro_rules! with_options {
            ($source:expr) => {
                $source
                    .min_rows(options.min_rows)
                    .force(!options.is_checked)
                    .if_version(options.if_version)
                    .no_publish(options.no_publish)
            };
        }
        let warnings = match source {
            Source::File | Source::Merge | Source::Delta => {
                let is_delta = source == Source::Delta;
                let import = Import::new(name, self.file(if is_delta { 0.0 } else { NEW }));
                let import = import
                    .seal(true)
                    .no_keys(source == Source::Merge)
                    .delta(is_delta)
                    .merge(source == Source::Merge);
                with_options!(import)
                    .check(client)?
                    .store(progress)?
                    .warnings
            }
            Source::Engram => {
                let import = EngramImport::new(name, self.file(NEW)).raw_index(true);
                with_options!(import.tensors(vec!["values".into()]))
                    .run_with(client, progress)?
                    .warnings
            }
            Source::Table | Source::Through => {
                let through = (source == Source::Through).then(|| "shared".into());
                let publish = Publish::new(name, self.origin()).through(through);
                with_options!(publish).run_with(client, progress)?.warnings
            }
            Source::Snapshot => {
                let restore = Restore::new(self.place())
                    .rename(None, name)
                    .replace(true)
                    .allow_erased(true)
                    .seal(true);
                with_options!(restore).run_with(client, progress)?.warnings
            }
            Source::Job | Source::JobMerge => {
                let job = JobOptions::new(name, "shared").merge(source == Source::JobMerge);
                let job = with_options!(job).begin(client)?;
                let mut task = job.writer(0..job.shards())?;
                task.put(&Vec::from_iter(0..ROWS as u64), &Self::values(NEW))?;
                job.commit_with(client, &[task.finish()?], RowKeys::default(), progress)?
                    .warnings
            }
        };
        Ok(warnings.join("\n"))
    }

    fn refused(
        &self,
        options: Options,
        at_step: impl FnMut(usize, Progress) -> ControlFlow<()>,
    ) -> String {
        match self.run(options, at_step) {
            Ok(_) => panic!("{:?} has published", self.source),
            Err(error) => format!("{:?}: {error}", self.source),
        }
    }

    /// Publishes the old rows again, and returns that version.
    fn reset(&self) -> u64 {
        self.import(&self.name, OLD)
    }

    /// Publishes another version at the first step, or once all rows are done.
    fn competitor(&self, is_late: bool) -> impl FnMut(usize, Progress) -> ControlFlow<()> {
        let mut has_published = false;
        move |_, now| {
            let is_due = !is_late || now.done_rows == ROWS as u64;
            if is_due && !std::mem::replace(&mut has_published, true) {
                self.import(&self.name, OTHER);
            }
            ControlFlow::Continue(())
        }
    }

    /// Erases a key without a row from `table`, at the first step or once all rows are done.
    fn eraser(
        &self,
        table: String,
        is_late: bool,
    ) -> impl FnMut(usize, Progress) -> ControlFlow<()> {
        let mut erase = Some(Erase::new([table]).keys(vec![ROWS as u64]));
        move |_, now| {
            if let Some(erase) = erase.take_if(|_| !is_late || now.done_rows == ROWS as u64) {
                assert!(erase.run(&self.client).unwrap().remaining.is_empty());
            }
            ControlFlow::Continue(())
        }
    }

    /// Runs while the target is erased, or the table that it copies.
    fn meet_erasures(&self) {
        let copies = matches!(self.source, Source::Table | Source::Through);
        for table in [self.name.clone()]
            .into_iter()
            .chain(copies.then(|| self.origin()))
        {
            for (is_late, no_publish) in [(false, false), (true, false), (false, true)] {
                let options = Options {
                    no_publish,
                    ..Options::default()
                };
                let refusal = self.refused(options, self.eraser(table.clone(), is_late));
                assert_contains!(refusal, "erased from it after this job began");
                assert!(self.is_untouched(), "{refusal}");
            }
        }
    }

    fn meet_all_safeguards(&self) {
        let (source, plain) = (self.source, Options::default());
        let go_on = |_, _| ControlFlow::Continue(());

        // A kill leaves what each step sees. In the long form each step also outlasts the time for
        // which a node keeps a load without news.
        let stall = short_or_soak(Duration::ZERO, Duration::from_secs(125));
        let slow = |step, _| {
            let begun = Instant::now();
            wait_until(stall + SOON, "a slow source", || begun.elapsed() >= stall);
            assert_eq!(self.served(), OLD, "{source:?}, step {step}");
            ControlFlow::Continue(())
        };
        assert_contains!(self.run(plain, slow).unwrap(), "NaN or infinity in 1 row");
        assert_eq!(self.served(), NEW, "{source:?}");

        self.reset();
        for at in 0.. {
            let mut is_interrupted = false;
            let done = self.run(plain, |step, _| {
                is_interrupted = step >= at;
                if is_interrupted {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            assert_eq!(done.is_err(), is_interrupted, "{source:?}, step {at}");
            if !is_interrupted {
                assert!(at > 1, "{source:?}");
                break;
            }
            assert!(self.is_untouched(), "{source:?}, interrupted at {at}");
        }

        let version = self.reset();
        self.meet_erasures();
        let min_rows = ROWS as u64 + 1;
        let checked = Options {
            is_checked: true,
            ..plain
        };
        assert_contains!(self.refused(checked, go_on), "NaN or infinity", "--force");
        assert_contains!(
            self.refused(
                Options {
                    min_rows,
                    ..checked
                },
                go_on
            ),
            "301"
        );
        let if_version = Some(version + 1);
        assert_contains!(
            self.refused(
                Options {
                    if_version,
                    ..plain
                },
                go_on
            ),
            "another version"
        );
        assert!(self.is_untouched(), "{source:?}");

        let has_base = matches!(source, Source::Merge | Source::Delta | Source::JobMerge);
        for is_late in [false, true] {
            let if_version = Some(self.reset());
            let refusal = self.refused(
                Options {
                    if_version,
                    ..plain
                },
                self.competitor(is_late),
            );
            assert_contains!(refusal, "another version");
            assert_eq!(self.served(), OTHER, "{source:?}");
            self.reset();
            let said = if has_base {
                self.refused(plain, self.competitor(is_late))
            } else {
                self.run(plain, self.competitor(is_late)).unwrap()
            };
            assert_contains!(
                said,
                if has_base {
                    "another version"
                } else {
                    "meanwhile"
                }
            );
            assert_eq!(
                self.served(),
                if has_base { OTHER } else { NEW },
                "{source:?}"
            );
        }

        self.reset();
        self.run(
            Options {
                no_publish: true,
                ..plain
            },
            go_on,
        )
        .unwrap();
        assert_eq!(self.served(), OLD, "{source:?}");
        self.client
            .table(&self.name)
            .unwrap()
            .publish_with(
                None,
                mneme_client::VersionChecks::default().force(true),
                None,
            )
            .unwrap();
        assert_eq!(self.served(), NEW, "{source:?}");
    }
}

fn check_all_sources(fleet: &Fleet) {
    std::fs::create_dir(fleet.path("shared")).unwrap();
    fleet.ok(&format!(
        "repository add shared {}",
        fleet.path("shared").display()
    ));
    std::thread::scope(|scope| {
        for source in SOURCES {
            scope.spawn(move || Case::new(fleet, source).meet_all_safeguards());
        }
    });
}

/// I-8.
#[test]
fn every_source_meets_every_safeguard() {
    check_all_sources(&Fleet::start(&[256]));
}

/// The last key is deleted after it has been listed, and before its row is pulled.
#[test]
fn a_key_that_vanishes_during_a_copy_is_absent() {
    let (keys, dim) = (Vec::from_iter(0..300), 16 << 10);
    let fleet = Fleet::start(&[256]);
    let client = fleet.client();
    let rows = Rows::create(&client, in_memory(hashed("t", dim, Optimizer::None)));
    rows.assign(&keys, &vec![1.0; keys.len() * dim as usize]);
    let delete = |key| {
        let options = PushOptions::default();
        rows.table
            .push(PushMode::Delete, &[key], Values::None, &options)
            .unwrap();
    };
    let mut progress = |_| {
        delete(299);
        ControlFlow::Continue(())
    };
    let published = Publish::new("live", "t").run_with(&client, &mut progress);
    assert_eq!(published.unwrap().rows, 299);
    let export = Export::new(fleet.path("t.safetensors"));
    let exported = export.run_with(&rows.table, &mut |_| delete(298));
    assert_eq!(exported.unwrap().rows, 298);
}

/// I-8. The larger pool has room for six versions of 11.5 MiB, and the other for five.
#[test]
fn a_restore_switches_all_tables_or_says_which_it_has() {
    for (pool_mib, is_by_turns) in [(128, false), (64, true)] {
        let fleet = Fleet::start(&[pool_mib]);
        write_filled_npy(&fleet.path("rows.npy"), &[2944, 1024], OLD);
        for name in ["a", "b"] {
            fleet.ok(&format!(
                "import {name} rows.npy --create --seal --shards 1"
            ));
            fleet.ok(&format!("import {name} rows.npy --seal"));
        }
        fleet.ok("snapshot create a b --to ./model");
        let client = fleet.client();
        let versions = || ["a", "b"].map(|name| client.table(name).unwrap().map().generation);
        let before = versions();
        let restore = Restore::new(Place::Directory(fleet.path("model"))).replace(true);
        // It is stopped once the first table has switched, or else once all rows are loaded.
        let mut stop = |now: Progress| {
            let is_loaded = !is_by_turns && now.done_rows == now.total_rows;
            if is_loaded || versions() != before {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let error = restore.run_with(&client, &mut stop).unwrap_err();
        let said = if is_by_turns {
            "has published 'default/a' but"
        } else {
            "nothing was restored"
        };
        assert_contains!(error, said);
        assert_eq!(
            (versions()[0] != before[0], versions()[1]),
            (is_by_turns, before[1])
        );
        let warnings = restore.run(&client).unwrap().warnings.join("\n");
        assert_eq!(
            warnings.contains("one after the other"),
            is_by_turns,
            "{warnings}"
        );
    }
}

/// A reader sees each state that a kill of the restore could leave behind.
#[test]
fn a_restored_table_is_never_served_without_its_protection() {
    let fleet = Fleet::start(&[64]);
    write_filled_npy(&fleet.path("rows.npy"), &[10, 4], OLD);
    fleet.ok("import t rows.npy --create --seal");
    fleet.ok("table set t --protect");
    fleet.ok("snapshot create t --to ./model");
    let client = fleet.client();
    let restore = Restore::new(Place::Directory(fleet.path("model"))).rename(None, "copy");
    std::thread::scope(|scope| {
        let running = scope.spawn(|| restore.run(&client).unwrap());
        let mut is_last = false;
        while !std::mem::replace(&mut is_last, running.is_finished()) {
            let map = client.table("copy").map(|table| table.map());
            let is_safe = map.map(|map| map.generation.0 == 0 || map.options.protected);
            assert!(is_safe.unwrap_or(!is_last));
        }
    });
}

#[test]
fn a_job_of_release_0_5_is_read_with_its_options() {
    let options = r#"{"name": "t", "through": "shared", "dense": false, "min_rows": 7}"#;
    let options: JobOptions = serde_json::from_str(options).unwrap();
    assert_eq!(serde_json::to_value(options).unwrap()["min_rows"], 7);
}
