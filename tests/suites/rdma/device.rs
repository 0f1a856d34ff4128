//! Pulls into device memory. The CPU would fault on its addresses, so only a card can fill it.

use std::assert_matches;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientConfig, ClientError, CreateOptions, DeviceBuffer, Level, LoadAt, LoadRows, Missing,
    Optimizer, PathChoice, PullOptions, Rdma, RdmaError, Refusal, TableSpec,
};
use mneme_tests::cards::{Card, Faults};
use mneme_tests::rows::{Rows, dense, hashed, pull_within, with_shards};
use mneme_tests::wait_until;
use zerocopy::IntoBytes;

use super::gpu::StandInGpu;
use super::rig::{PATIENCE, Rig, card, scattered, values};

/// They fill one block and half of another, so two shards on different nodes have rows.
const ROWS: u64 = 200_000;
/// Its rows are shorter than their slots.
const DIM: u32 = 3;
const ROW_BYTES: usize = DIM as usize * 4;
const KEYS: usize = 2000;
const BYTES: usize = KEYS * ROW_BYTES;

/// A client, its handle to the table `t`, and a registered buffer for `KEYS` rows.
struct Reader {
    client: Client,
    table: Table,
    gpu: StandInGpu,
    buffer: DeviceBuffer,
}

impl Reader {
    fn new(client: Client) -> Self {
        let gpu = StandInGpu::new(BYTES).expect("memory");
        let buffer = gpu.by_address(|memory| client.register_device(memory));
        Self {
            table: client.table("t").expect("the table"),
            buffer: buffer.expect("a mapping").expect("a registration"),
            client,
            gpu,
        }
    }

    fn pull(&self, keys: &[u64], options: &PullOptions) -> Result<(), ClientError> {
        self.table.pull_to_device(keys, &self.buffer, 0, options)
    }

    /// Fills the buffer, and returns the one version that all its rows are of.
    fn try_version(&self) -> Result<u64, ClientError> {
        self.pull(&keys(KEYS), &PullOptions::default())?;
        let contents = self.gpu.contents();
        let version = (0..2).find(|version| contents == rows(KEYS, *version));
        Ok(version.expect("the rows of one version"))
    }

    fn version(&self) -> u64 {
        self.try_version().expect("the rows")
    }
}

/// Keys from all over the table. Only 500 differ, so many are repeated.
fn keys(count: usize) -> Vec<u64> {
    let keys = scattered(count as u64, 500).into_iter();
    keys.map(|key| key * (ROWS / 500)).collect()
}

/// The rows of those keys in a version.
fn rows(count: usize, version: u64) -> Vec<u8> {
    let keys = keys(count).into_iter();
    let keys = Vec::from_iter(keys.map(|key| key + version * ROWS));
    values(&keys, DIM).as_bytes().to_vec()
}

fn create(rig: &Rig, copies: u32) -> Table {
    let spec = with_shards(8, dense("t", ROWS, DIM, Optimizer::None));
    let options = CreateOptions::default().to_load(true).replicas(copies);
    let table = rig
        .client(PathChoice::Quic)
        .create_table_with(spec, options);
    let table = table.expect("a table");
    publish(&table, 0);
    table
}

fn publish(table: &Table, version: u64) {
    let keys = Vec::from_iter(version * ROWS..(version + 1) * ROWS);
    let mut loader = table.load(LoadRows::Dense, None).expect("a load");
    let put = loader.put(LoadAt::Row(0), values(&keys, DIM).as_bytes());
    put.and_then(|()| loader.publish()).expect("a version");
}

fn hold_reads(rig: &Rig, hold_reads: bool) {
    rig.fabric.set(Faults {
        hold_reads,
        ..Faults::default()
    });
}

/// Runs a pull whose READs are delayed while `meanwhile` runs.
fn version_across(rig: &mut Rig, reader: &Reader, meanwhile: impl FnOnce(&mut Rig)) -> u64 {
    hold_reads(rig, true);
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| reader.version());
        wait_until(PATIENCE, "READs", || rig.fabric.usage().waiting > 0);
        meanwhile(rig);
        hold_reads(rig, false);
        pull.join().expect("no panic")
    })
}

/// I-5, I-8.
#[test]
fn rows_land_through_a_publish_and_a_lost_replica() {
    let mut rig = Rig::new(2);
    let table = create(&rig, 2);
    let reader = Reader::new(rig.client(PathChoice::Auto));
    assert_eq!(reader.version(), 0);
    let (frames, read) = (rig.pull_frames(), reader.client.rdma_stats().rows_read);
    assert_eq!(reader.version(), 0);
    assert_eq!(reader.client.rdma_stats().rows_read - read, KEYS as u64);
    assert_eq!(rig.pull_frames(), frames);

    let version = version_across(&mut rig, &reader, |_| {
        publish(&table, 1);
        wait_until(PATIENCE, "the new map", || {
            reader.table.map().generation == table.map().generation
        });
    });
    assert_eq!(version, 1);

    let version = version_across(&mut rig, &reader, |rig| drop(rig.nodes.pop()));
    assert_eq!(version, 1);
}

#[test]
fn rows_land_from_several_nodes() {
    let rig = Rig::new(2);
    let table = create(&rig, 1);
    let map = table.map();
    assert_ne!(
        map.shards[0].replicas[0].node,
        map.shards[1].replicas[0].node
    );
    assert_eq!(Reader::new(rig.client(PathChoice::Rdma)).version(), 0);
}

/// I-8: rows of both versions land in a call that is cut short again and again.
#[test]
fn failing_pairs_mix_no_versions() {
    let rig = Rig::new(2);
    let table = create(&rig, 2);
    let reader = Reader::new(rig.client(PathChoice::Auto));
    assert_eq!(reader.version(), 0);
    rig.fabric.set(Faults {
        die: 0.05,
        cut: 0.2,
        ..Faults::default()
    });
    std::thread::scope(|scope| {
        scope.spawn(|| publish(&table, 1));
        // A set-up can fail too, and the pull with it.
        wait_until(2 * PATIENCE, "the next version", || {
            reader.try_version().is_ok_and(|version| version == 1)
        });
    });
}

/// I-5: a READ that is late must not overwrite what the device has put there since.
#[test]
fn nothing_lands_after_a_missed_deadline() {
    let rig = Rig::new(1);
    create(&rig, 1);
    let reader = Reader::new(rig.client(PathChoice::Rdma));
    reader.version();
    hold_reads(&rig, true);
    std::thread::scope(|scope| {
        let within = pull_within(Duration::from_secs(2));
        let reader = &reader;
        let late = scope.spawn(move || reader.pull(&[7; KEYS], &within));
        wait_until(PATIENCE, "READs", || rig.fabric.usage().waiting > 0);
        assert!(late.join().unwrap().unwrap_err().is_deadline());
    });
    hold_reads(&rig, false);
    wait_until(PATIENCE, "idle cards", || rig.fabric.usage().waiting == 0);
    assert!(reader.gpu.contents() == rows(KEYS, 0));
    assert_eq!(reader.version(), 0);
}

/// The refusal must come early, so that the caller has time for a pull into host memory instead.
#[test]
fn a_slow_set_up_is_refused_before_the_deadline() {
    let rig = Rig::new(2);
    create(&rig, 2);
    let reader = Reader::new(rig.client(PathChoice::Auto));
    hold_reads(&rig, true);
    let pulled = reader.pull(&[0], &pull_within(Duration::from_secs(4)));
    assert_matches!(pulled, Err(ClientError::NotDirect { .. }));
    hold_reads(&rig, false);
}

#[test]
fn a_range_of_a_dma_buf_is_written_at_its_offset() {
    const FIRST: usize = 4096 + 100;
    let rig = Rig::new(1);
    create(&rig, 1);
    let client = rig.client(PathChoice::Rdma);
    let table = client.table("t").unwrap();
    let gpu = StandInGpu::new(3 * 4096).unwrap();
    let register = |offset, bytes| client.register_device(gpu.dma_buf(offset, bytes).unwrap());
    let regions = rig.fabric.usage().regions;
    assert_matches!(register(FIRST, 2 * 4096), Err(RdmaError::Verb { .. }));
    drop(register(FIRST, 1).unwrap());
    assert_eq!(rig.fabric.usage().regions, regions);

    let buffer = register(FIRST, 7 + 48 * ROW_BYTES).unwrap();
    let (keys, options) = (keys(48), PullOptions::default());
    for offset in [8, usize::MAX] {
        let beyond = table.pull_to_device(&keys, &buffer, offset, &options);
        assert_matches!(beyond, Err(ClientError::Refused(Refusal::Shape { .. })));
    }
    table.pull_to_device(&keys, &buffer, 7, &options).unwrap();
    let mut expected = vec![0; 3 * 4096];
    expected[FIRST + 7..][..48 * ROW_BYTES].copy_from_slice(&rows(48, 0));
    assert!(gpu.contents() == expected);

    let other = rig.client(PathChoice::Rdma).table("t").unwrap();
    let refused = other.pull_to_device(&keys, &buffer, 0, &options);
    assert!(refused.unwrap_err().to_string().contains("another client"));
}

#[test]
fn what_cannot_come_by_read_is_refused_before_any_write() {
    let mut rig = Rig::new(1);
    let plain = || with_shards(8, dense("t", ROWS, DIM, Optimizer::None));
    let padded = TableSpec {
        padding_key: Some(3),
        ..plain()
    };
    let keys = [3, ROWS - 1];
    let refuses = |rig: &Rig, spec, is_sealed, options: PullOptions, word: &str| {
        rig.fill(spec, 8, is_sealed);
        let reader = Reader::new(rig.client(PathChoice::Auto));
        for _ in 0..2 {
            let error = reader.pull(&keys, &options).unwrap_err();
            assert_matches!(&error, ClientError::NotDirect { .. });
            assert!(error.to_string().contains(word), "{error}");
        }
        assert!(reader.gpu.contents() == [0; BYTES]);
        reader.client.drop_table("t").unwrap();
    };
    let usual = PullOptions::default();
    let by_tcp = PullOptions {
        path: Some(PathChoice::Tcp),
        ..usual
    };
    let forbidden = TableSpec {
        rdma_reads: false,
        ..plain()
    };
    refuses(&rig, plain(), false, usual, "sealed dense");
    let by_key = hashed("t", DIM, Optimizer::None);
    refuses(&rig, by_key, true, usual, "sealed dense");
    refuses(&rig, padded, true, usual, "padding key");
    refuses(&rig, plain(), true, by_tcp, "`path`");
    let creating = PullOptions::missing(Missing::Init);
    refuses(&rig, plain(), true, creating, "create rows");
    refuses(&rig, forbidden, true, usual, "rdma_reads");
    // The first node could serve one of the rows.
    rig.node_rdma = Some(Rdma::Off);
    rig.start_node();
    refuses(&rig, plain(), true, usual, "node-1");
}

#[test]
fn a_table_whose_restore_has_not_ended_is_refused() {
    let rig = Rig::new(1);
    create(&rig, 1);
    let reader = Reader::new(rig.client(PathChoice::Rdma));
    reader.version();
    let restoring = [("restoring".into(), "true".into())];
    reader.client.set_table("t", &restoring).unwrap();
    wait_until(PATIENCE, "the new map", || {
        reader.table.map().options.restoring
    });
    let refused = reader.try_version().unwrap_err();
    assert_matches!(refused.refusal(), Some(Refusal::TableState { .. }));
}

/// I-13: a failed READ carries no reason, but the caller gets the node's reason.
#[test]
fn wrong_keys_lost_grants_and_refused_memory_are_errors() {
    let rig = Rig::new(1);
    create(&rig, 1);
    let admin = rig.client(PathChoice::Quic);
    admin.grant("t", "ann", Some(Level::Read)).unwrap();
    let ann = Reader::new(Client::connect(rig.config("ann", PathChoice::Auto)).unwrap());
    let options = PullOptions::default();
    let beyond = ann.pull(&[1, ROWS], &options).unwrap_err();
    assert_matches!(beyond.refusal(), Some(Refusal::RowOutOfRange { .. }));
    assert!(ann.gpu.contents() == [0; BYTES]);
    assert_eq!(ann.version(), 0);
    admin.grant("t", "ann", None).unwrap();
    wait_until(PATIENCE, "her pair is destroyed", || {
        rig.fabric.usage().pairs == 0
    });
    let refused = ann.pull(&[1], &options).unwrap_err();
    assert_matches!(refused.refusal(), Some(Refusal::NotPermitted { .. }));

    let without = Client::connect(ClientConfig {
        rdma: Rdma::Off,
        ..rig.config("admin", PathChoice::Auto)
    });
    let register = |client: &Client| ann.gpu.by_address(|own| client.register_device(own));
    assert_matches!(register(&without.unwrap()), Ok(Err(RdmaError::Off)));
    rig.fabric.set(Faults {
        refuse_registration: true,
        ..Faults::default()
    });
    let refused = register(&admin).unwrap().unwrap_err();
    assert!(refused.to_string().contains("peer memory"), "{refused}");
    assert_contains!(refused.to_string(), "card0");
}

#[test]
fn only_the_nearest_cards_that_have_a_route_write_a_gpu() {
    let rig = Rig::new(1);
    create(&rig, 1);
    let card = |bridges, cpus: &str| Card {
        bridges,
        cpus: cpus.into(),
        ..card("10.0.0.2")
    };
    let mut cards = vec![card("pci0000:00/0000:00:01.0", "0-65535"); 5];
    cards.extend([
        card("pci0000:90", "7"),
        card("pci0000:80/0000:80:02.0", "7"),
        Card {
            network: None,
            ..card("pci0000:80/0000:80:01.0", "7")
        },
        // A card for management, which has the best route.
        Card {
            writes_gpus: false,
            gbits: 800,
            ..card("pci0000:00", "0-65535")
        },
    ]);
    let host = rig.fabric.host(&cards);
    host.plug_in("pci0000:80/0000:80:01.0", "0000:8b:00.0", "7");
    let config = ClientConfig {
        rdma: host.rdma(),
        ..rig.config("admin", PathChoice::Rdma)
    };
    let client = Client::connect(config).unwrap();
    assert_eq!(Rows::open(&client, "t").pull(&[1]), values(&[1], DIM));
    let reader = Reader::new(client);
    assert_eq!(reader.version(), 0);
    let cards_used = || {
        reader.version();
        let before = host.records();
        assert_eq!(reader.version(), 0);
        let after = host.records();
        Vec::from_iter((0..cards.len()).filter(|at| after[*at].carried > before[*at].carried))
    };
    for wrong in ["0000:8c:00.0", "8b", ""] {
        assert_matches!(reader.buffer.set_gpu(wrong), Err(RdmaError::NoGpu(_)));
    }
    reader.buffer.set_gpu("00000000:8B:00.0").unwrap();
    assert_eq!(cards_used(), [6]);
    host.fail_completion_queues(6);
    let opened = host.records()[6].listings;
    wait_until(PATIENCE, "the card is opened again", || {
        host.records()[6].listings > opened
    });
    wait_until(PATIENCE, "the nearest card", || cards_used() == [6]);
    host.set_down(6, true);
    assert_eq!(cards_used(), [5]);
}

also_on! {[
    rows_land_through_a_publish_and_a_lost_replica,
    rows_land_from_several_nodes,
    failing_pairs_mix_no_versions,
    nothing_lands_after_a_missed_deadline,
    a_slow_set_up_is_refused_before_the_deadline,
    a_range_of_a_dma_buf_is_written_at_its_offset,
    what_cannot_come_by_read_is_refused_before_any_write,
    wrong_keys_lost_grants_and_refused_memory_are_errors,
]}
