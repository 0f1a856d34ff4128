//! RDMA through the kernel's verbs, on soft-RoCE. `suites/rdma` has the faults that a guest cannot
//! provoke.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::gpu::StandInGpu;
use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, Optimizer, PathChoice, PullOptions};
use mneme_net::limits::{RDMA_RECEIVE_SLOTS, RDMA_RECEIVE_STEPS, RDMA_SLOT_BYTES};
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::guest::{Guest, python, shell};
use mneme_tests::limits::SOON;
use mneme_tests::process::{binary, program};
use mneme_tests::rows::{
    Rows, adagrad, bits, dense, hashed, in_memory, pull_within, sgd, with_shards,
};
use mneme_tests::{Dev, Fleet, Mneme, Process, http, wait_until};
use zerocopy::IntoBytes;

const NODE: [&str; 5] = ["--no-local", "--memory", "dram:512MiB", "--threads", "1"];

/// A client whose timeouts are long enough for an emulated processor.
fn client(config: &Path, path: PathChoice, rdma: &str) -> Client {
    let config = ClientConfig {
        path,
        rdma: rdma.parse().expect("a device"),
        deadline: Duration::from_mins(5),
        connect_timeout: SOON,
        ..ClientConfig::load(config).expect("a client.toml")
    };
    Client::connect(config).expect("the cluster is ready")
}

fn metric(process: &Process, series: &str) -> f64 {
    http::series(&process.metrics(), series).expect(series)
}

#[test]
fn rows_are_served_and_trained_over_rdma() {
    Guest::new().rdma().run(|| {
        let said = shell("mneme doctor");
        assert!(
            said.contains("10.77.0.1 (RoCE v2, routable IPv4): chosen"),
            "{said}"
        );
        let mut dev = Dev::start_with(&NODE);
        sealed_rows_come_by_read(&mut dev);
        training_goes_by_frames(&mut dev);
        torn_rows_are_rejected(&dev);
        assert_eq!(python(dev.config(), include_str!("rdma_forks.py")), "ok\n");
    });
}

/// Sealed rows come by READ alone, even through a send queue of depth 16.
fn sealed_rows_come_by_read(dev: &mut Fleet) {
    const ROWS: u64 = 100_000;
    let file = dev.path("words.safetensors");
    write_safetensors(
        &file,
        &[Tensor::f32(
            "w",
            &[ROWS as usize, 16],
            (0..ROWS * 16).map(|at| at as f32),
        )],
    );
    let config = dev.changed_config("changed", "path = \"auto\"", "path = \"rdma\"");
    let file = file.to_str().expect("UTF-8");
    Mneme::on(&config).ok(&[
        "import",
        "words",
        file,
        "--create",
        "--seal",
        "--deadline",
        "60s",
    ]);
    assert!(metric(dev.process(), "mneme_answered_total{path=\"rdma\"}") > 0.0);

    let keys = Vec::from_iter((0..ROWS).map(|at| at * 7919 % ROWS));
    let by_quic = Rows::open(&client(&config, PathChoice::Quic, "off"), "words").pull(&keys);
    let frames = metric(dev.process(), "mneme_pulls_total");
    let client = client(&config, PathChoice::Rdma, "rxe0,depth=16");
    assert!(Rows::open(&client, "words").pull(&keys) == by_quic);
    assert_eq!(client.rdma_stats().rows_read, ROWS);
    assert_eq!(metric(dev.process(), "mneme_pulls_total"), frames);
    let paths = Mneme::on(&config).json("where words 1")["paths"].clone();
    assert!(
        paths[0]["name"] == "rdma" && paths[0]["why"] == "by READ",
        "{paths}"
    );
}

fn training_goes_by_frames(dev: &mut Fleet) {
    let train = |path: PathChoice| {
        let client = client(dev.config(), path, "auto");
        let table = Rows::create(
            &client,
            hashed(&path.to_string(), 64, adagrad(0.5, 1e-8, 0.0)),
        );
        let keys = Vec::from_iter(0..1000);
        for _ in 0..10 {
            let errors = table
                .pull(&keys)
                .into_iter()
                .zip(0u16..)
                .map(|(row, at)| row - f32::from(at % 3));
            table.gradient(&keys, &Vec::from_iter(errors));
        }
        (bits(&table.pull(&keys)), client.rdma_stats())
    };
    let ((by_rdma, stats), (by_quic, _)) = (train(PathChoice::Rdma), train(PathChoice::Quic));
    assert!(by_rdma == by_quic && by_rdma[1] != 0);
    assert!(stats.frames >= 10, "{stats:?}");
}

/// I-4, I-5: rows of 4 KiB whose elements are all the same, and only ever grow.
fn torn_rows_are_rejected(dev: &Fleet) {
    let [writer, reader] = [(); 2].map(|()| client(dev.config(), PathChoice::Rdma, "auto"));
    let spec = in_memory(with_shards(1, hashed("hot", 1024, sgd(1.0))));
    let (written, keys) = (Rows::create(&writer, spec), Vec::from_iter(0..4));
    let (read, done) = (Rows::open(&reader, "hot"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                written.gradient(&keys, &[-1.0; 4 * 1024]);
            }
        });
        let reading = scope.spawn(|| {
            let mut seen = [0.0; 4];
            wait_until(SOON, "a READ is rejected", || {
                for _ in 0..200 {
                    for (row, seen) in read.pull(&keys).chunks(1024).zip(&mut seen) {
                        assert!(
                            row[0] >= *seen && row[1..] == row[..1023],
                            "{row:?} after {seen}"
                        );
                        *seen = row[0];
                    }
                }
                reader.rdma_stats().rows_rejected > 0
            });
        });
        let ended = reading.join();
        done.store(true, Ordering::Relaxed);
        ended.expect("no row was wrong");
    });
    println!("beside a writer: {:?}", reader.rdma_stats());
}

/// I-5, I-8: the card fills memory whose address the CPU cannot use.
#[test]
fn rows_land_in_device_memory() {
    // More than one block, so that two shards have rows.
    const ROWS: u64 = 50_000;
    const KEYS: u64 = 3000;
    const BYTES: usize = KEYS as usize * 64;
    Guest::new().rdma().run(|| {
        let mut fleet = Fleet::start(&[256, 256]);
        let row = |key: u64| (16 * key..16 * key + 16).map(|at| at as f32);
        for (version, name) in ["first", "second"].into_iter().enumerate() {
            let all = (0..ROWS).flat_map(|key| row(key + version as u64 * ROWS));
            let file = fleet.path(&format!("{name}.safetensors"));
            write_safetensors(&file, &[Tensor::f32("w", &[ROWS as usize, 16], all)]);
        }
        let import = "import words --seal --deadline 120s";
        fleet.ok(&format!(
            "{import} first.safetensors --create --shards 4 --replicas 2"
        ));
        assert_eq!(
            python(fleet.config(), include_str!("rdma_device.py")),
            "ok\n"
        );

        let client = client(fleet.config(), PathChoice::Auto, "auto");
        let table = client.table("words").unwrap();
        let gpu = StandInGpu::new(2 * BYTES).unwrap();
        let buffer = gpu.by_address(|memory| client.register_device(memory));
        let buffer = buffer.unwrap().unwrap();
        // Soft-RoCE takes no dma-buf, but this shows that the verb is reached.
        let refused = client.register_device(gpu.dma_buf(0, BYTES).unwrap());
        assert!(refused.unwrap_err().to_string().contains("dma-buf"));
        let keys = Vec::from_iter((0..KEYS).map(|at| at * 7919 % ROWS));
        let rows = [0, ROWS].map(|first| {
            let rows = Vec::from_iter(keys.iter().flat_map(|key| row(first + key)));
            rows.as_bytes().to_vec()
        });
        let version = || {
            let options = PullOptions::default();
            table.pull_to_device(&keys, &buffer, 0, &options).unwrap();
            let contents = gpu.contents();
            let version = rows.iter().position(|own| contents.starts_with(own));
            version.expect("the rows of one version")
        };
        assert_eq!(version(), 0);
        std::thread::scope(|scope| {
            scope.spawn(|| fleet.ok(&format!("{import} second.safetensors")));
            wait_until(SOON, "the second version", || version() == 1);
        });

        // Longer and longer deadlines, until one ends a pull that has begun to write.
        let late = (0..14).find_map(|doublings| {
            let within = pull_within(Duration::from_millis(1 << doublings));
            let pulled = table.pull_to_device(&keys, &buffer, BYTES, &within);
            let written = gpu.contents().split_off(BYTES);
            assert!(pulled.unwrap_err().is_deadline());
            assert_eq!(version(), 1);
            assert!(gpu.contents()[BYTES..] == written, "a late READ has landed");
            written.iter().any(|byte| *byte != 0).then_some(written)
        });
        assert!(late.is_some());

        for node in [0, 1] {
            fleet.nodes[node].kill();
            table
                .pull_to_device(&[0; KEYS as usize], &buffer, 0, &PullOptions::default())
                .unwrap();
            assert_eq!(version(), 1);
            fleet.start_again(node).line("ready");
        }
    });
}

/// I-2: every push counts once, whichever path has carried it.
#[test]
fn a_link_that_goes_down_fails_no_call() {
    Guest::new().rdma().run_pair(
        |peer| {
            let dev = Dev::start_with(&[&NODE[..], &["--listen", "10.78.0.1:0"]].concat());
            peer.send_cluster(&dev);
            for state in ["down", "up"] {
                peer.wait(state);
                shell(&format!("ip link set eth0 {state}"));
            }
            peer.wait("done");
        },
        |peer| {
            let config = peer.receive_cluster();
            let paths = [PathChoice::Rdma, PathChoice::Auto];
            let clients = paths.map(|path| client(&config, path, "auto"));
            let _ = Rows::create(&clients[0], in_memory(dense("t", 10, 4, sgd(1.0))));
            let (tables, mut steps) = (
                clients.each_ref().map(|client| Rows::open(client, "t")),
                0.0,
            );
            // Trains until each client has used both frames and READs, or has made a step with
            // neither. `auto` retries each on its own timer, so they may never share a step.
            let mut train_until = |over_rdma: bool| {
                for ((client, table), path) in clients.iter().zip(&tables).zip(paths) {
                    let first = client.rdma_stats();
                    wait_until(SOON, &format!("{path:?} over RDMA: {over_rdma}"), || {
                        (0..20).any(|_| {
                            let since = if over_rdma {
                                first
                            } else {
                                client.rdma_stats()
                            };
                            table.gradient(&[1], &[-1.0; 4]);
                            steps += 1.0;
                            assert_eq!(table.pull(&[1]), [steps; 4]);
                            let now = client.rdma_stats();
                            [now.frames > since.frames, now.rows_read > since.rows_read]
                                == [over_rdma; 2]
                        })
                    });
                }
            };
            train_until(true);
            // Toggle the node's port first, which the client's device cannot see, then its own.
            for (state, over_rdma) in [("down", false), ("up", true)] {
                peer.mark(state);
                train_until(over_rdma);
            }
            for (state, over_rdma) in [("down", false), ("up", true)] {
                shell(&format!("ip link set eth0 {state}"));
                train_until(over_rdma);
            }
            println!(
                "{steps} steps: {:?}",
                clients.each_ref().map(Client::rdma_stats)
            );
            peer.mark("done");
        },
    );
}

/// Two devices carry rows. One is removed under load, and comes back.
#[test]
fn a_second_device_is_used_removed_and_used_again() {
    const ADD: &str = "rdma link add rxe1 type rxe netdev rail1";
    Guest::new().rdma().run(|| {
        // Only ports of one speed are used side by side, so both are on interfaces of one kind.
        shell("rdma link delete rxe0 && modprobe veth");
        for n in 0..2 {
            shell(&format!(
                "ip link add rail{n} type veth peer name end{n} && ip link set end{n} up && \
                 ip address add 10.78.{n}.1/24 dev rail{n} && ip link set rail{n} up && \
                 rdma link add rxe{n} type rxe netdev rail{n}"
            ));
        }
        let mut dev = Dev::start_with(&NODE);
        let client = client(dev.config(), PathChoice::Rdma, "auto");
        let table = Rows::create(&client, in_memory(dense("t", 100, 256, Optimizer::None)));
        let (keys, rows) = (
            Vec::from_iter(0..100),
            Vec::from_iter((0..25_600).map(|at| at as f32)),
        );
        table.assign(&keys, &rows);
        let packets = |device: &str| {
            let path = format!("/sys/class/infiniband/{device}/ports/1/hw_counters/sent_pkts");
            shell(&format!("cat {path}"))
                .trim()
                .parse::<u64>()
                .expect("a count")
        };
        // Each of the 100 READs takes at least two packets.
        let carry = |devices: &[&str]| {
            wait_until(SOON, "READs on each device", || {
                let before = Vec::from_iter(devices.iter().map(|device| packets(device)));
                assert!(table.pull(&keys) == rows);
                devices
                    .iter()
                    .zip(before)
                    .all(|(device, before)| packets(device) >= before + 100)
            });
        };
        carry(&["rxe0", "rxe1"]);
        let node = &dev.client().status().expect("a status").nodes[0].entry.name;
        let tested = Mneme::on(dev.config()).json(&["doctor", "--rdma-test", node]);
        println!(
            "{}",
            Mneme::on(dev.config())
                .ok(&["doctor", "--rdma-test", node])
                .stdout
        );
        for port in 0..2 {
            assert!(
                tested["findings"][port]["measured"]["gbits"].as_f64() > Some(0.0),
                "{tested}"
            );
        }
        let registered = metric(dev.process(), "mneme_rdma_registered_bytes");
        std::thread::scope(|scope| {
            // The command returns only when every process has closed the device.
            let removal = scope.spawn(|| shell("rdma link delete rxe1"));
            wait_until(SOON, "the removal", || {
                assert!(table.pull(&keys) == rows);
                removal.is_finished()
            });
        });
        carry(&["rxe0"]);
        assert!(metric(dev.process(), "mneme_rdma_registered_bytes") < registered);
        shell(ADD);
        carry(&["rxe0", "rxe1"]);
    });
}

/// Killed clients leak no RDMA resources, and a small memlock limit causes a fallback to QUIC.
#[test]
fn killed_clients_and_a_small_memlock_do_no_harm() {
    Guest::new().rdma().run(|| {
        let mut dev = Dev::start_with(&NODE);
        let owner = client(dev.config(), PathChoice::Quic, "off");
        let table = Rows::create(&owner, in_memory(hashed("t", 4, Optimizer::None)));
        table.assign(&[0], &[7.0; 4]);
        table.table.seal(Some(SOON)).unwrap();
        killed_clients_leave_nothing(&mut dev);
        a_small_memlock_ends_in_quic(&dev);
    });
}

fn killed_clients_leave_nothing(dev: &mut Fleet) {
    // The windows and the thread's receive queue are made once.
    let first = client(dev.config(), PathChoice::Rdma, "auto");
    assert_eq!(Rows::open(&first, "t").lane(0), 7.0);
    first.close();
    let config = dev.changed_config("changed", "busy_poll_us = 1000", "busy_poll_us = 0");
    // Five readers set up their sessions at once, on one emulated processor.
    let text = std::fs::read_to_string(&config).expect("it was written");
    let others = text.lines().filter(|line| !line.starts_with("deadline"));
    let lines: Vec<&str> = ["deadline = \"30s\""].into_iter().chain(others).collect();
    std::fs::write(&config, lines.join("\n")).expect("it is writable");
    let config = config.to_str().expect("UTF-8");
    let node = &*dev.process();
    // Each resource is listed with the name of the thread that created it.
    // The receive queue keeps the regions by which it grew while many pairs were open.
    let of_the_queue = format!("mrlen {} ", RDMA_RECEIVE_SLOTS * RDMA_SLOT_BYTES);
    let count = |kind| {
        let listed = shell(&format!("rdma resource show {kind}"));
        let own = listed.lines().filter(|line| line.contains("comm mneme-"));
        let (queue, others): (Vec<_>, Vec<_>) = own.partition(|line| line.contains(&of_the_queue));
        (others.len(), queue.len())
    };
    wait_until(SOON, "its pairs are gone", || count("qp").0 == 0);
    let held = || (count("qp").0, count("mr").0, node.descriptors());
    let baseline = held();
    for _ in 0..10 {
        let start = |()| {
            Process::of(
                &program("reader"),
                "reader",
                [config, "t", "rdma", "1", "7"],
            )
        };
        let mut readers = [(); 5].map(start);
        readers
            .iter_mut()
            .for_each(|reader| drop(reader.line("reading")));
        assert!(count("qp").0 >= 10, "{}", shell("rdma resource show qp"));
    }
    let killed = Instant::now();
    let mut last = baseline;
    wait_until(SOON, &format!("the baseline {baseline:?}"), || {
        if std::mem::replace(&mut last, held()) != last {
            println!("pairs, regions and descriptors: {last:?}");
        }
        // The baseline may count the file of the mutable rows, which is closed soon after the seal.
        (last.0, last.1) == (baseline.0, baseline.1) && last.2 <= baseline.2
    });
    assert!((1..=RDMA_RECEIVE_STEPS).contains(&count("mr").1));
    println!("back at {baseline:?} after {:?}", killed.elapsed());
    assert!(killed.elapsed() < Duration::from_secs(15));
}

fn a_small_memlock_ends_in_quic(dev: &Fleet) {
    let limited = |words: String| {
        let line = format!(
            "--bounding-set -ipc_lock prlimit --memlock=65536 {} {words}",
            binary().display()
        );
        Process::of(
            Path::new("setpriv"),
            "mneme with 64 KiB of memlock",
            line.split(' '),
        )
    };
    let says_it_once = |said: String| {
        let line = "B of locked memory, the limit is 65536 B: raise it with `ulimit -l unlimited`";
        assert_eq!(said.matches(line).count(), 1, "{said}");
    };
    for (path, code) in [("auto", 0), ("rdma", 1)] {
        let config = dev.config().display();
        let mut bench = limited(format!(
            "bench pull t --config {config} --batch 1 --seconds 5 --path {path}"
        ));
        assert_eq!(bench.wait(SOON).code(), Some(code));
        says_it_once(bench.stderr());
    }
    let data = tempfile::tempdir().expect("a directory");
    let mut node = limited(Dev::arguments(data.path(), &NODE.map(String::from)).join(" "));
    let config = node.line("ready config=");
    says_it_once(node.stderr());
    assert_eq!(metric(&node, "mneme_transport{transport=\"quic\"}"), 1.0);
    let [auto, rdma] =
        [PathChoice::Auto, PathChoice::Rdma].map(|path| client(Path::new(&config), path, "auto"));
    assert_eq!(
        Rows::create(&auto, in_memory(dense("t", 1, 1, Optimizer::None))).lane(0),
        0.0
    );
    let refused = Rows::open(&rdma, "t").pull_with(&[0], Default::default());
    says_it_once(refused.expect_err("it insists").to_string());
}

/// One range of CXL memory is used as a device, in a movable zone and in a zone that can be pinned.
/// Only the movable zone is not read by RDMA.
#[test]
fn rdma_reads_cxl_memory_unless_it_is_in_a_movable_zone() {
    Guest::new().rdma().cxl(256).run(|| {
        let read = |pool: &str| {
            let mut dev = Dev::start_with(&["--no-local", "--memory", pool]);
            let client = client(dev.config(), PathChoice::Rdma, "auto");
            // More than one extent.
            let spec = with_shards(1, dense("t", 600, 1024, Optimizer::None));
            let table = Rows::create(&client, in_memory(spec));
            table.assign(&[0, 599], &[7.0; 2048]);
            assert_eq!(table.pull(&[0, 599]), [7.0; 2048]);
            table.table.seal(Some(SOON)).unwrap();
            assert_eq!(table.pull(&[0, 599]), [7.0; 2048]);
            let has_warned = dev.process().stderr().contains("--no-movable");
            (client.rdma_stats().rows_read, has_warned)
        };
        assert_eq!(read("dax:/dev/dax0.0"), (4, false));
        shell("daxctl reconfigure-device --mode=system-ram dax0.0");
        assert_eq!(read("numa:1,size=64MiB"), (0, true));
        shell("daxctl offline-memory dax0.0; daxctl online-memory --no-movable dax0.0");
        assert_eq!(read("numa:1,size=64MiB"), (4, false));
    });
}
