//! `mneme table publish --from`, and `table create --exist-ok`.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

use mneme_admin::{AdminError, Export, Import, Progress, Publish};
use mneme_tests::Dev;
use mneme_tests::rows::{Rows, dense, hashed, sgd};

#[test]
fn versions_are_published_while_training_goes_on() {
    let dev = Dev::start_with(&["--nodes", "2"]);
    let (client, mneme) = (dev.client(), dev.mneme());
    let keys = Vec::from_iter(0..500);
    for spec in [hashed("h", 4, sgd(1.0)), dense("d", 500, 4, sgd(1.0))] {
        let name = spec.name.clone();
        let train = Rows::create(&client, spec);
        train.gradient(&keys, &[-1.0; 2000]);
        let line = format!("table publish {name}-serve --from {name} --cast f16");
        let is_over = AtomicBool::new(false);
        let first = std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in (0..1000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    train.gradient(&keys, &[-1.0; 2000]);
                }
            });
            let published = mneme.json(&line);
            is_over.store(true, Ordering::Relaxed);
            published
        });
        assert!(first["created"] == true && first["rows"] == 500 && first["bytes"] == 4000);
        let served = || Rows::open(&dev.client(), &format!("{name}-serve")).pull(&keys);
        assert!(
            served()
                .chunks(4)
                .all(|row| row[0] >= 1.0 && row == [row[0]; 4])
        );

        let second = mneme.json(&line);
        assert!(second["generation"].as_u64() > first["generation"].as_u64());
        assert_eq!(served(), train.pull(&keys));
    }
}

#[test]
fn a_publication_that_does_not_fit_changes_nothing() {
    let dev = Dev::start();
    let (client, mneme) = (dev.client(), dev.mneme());
    let train = Rows::create(&client, hashed("train", 1, sgd(1.0)));
    let refused = |line: &str, said: &str| {
        mneme.refused(1, &format!("table publish {line}"), &[said]);
    };
    refused("serve --from train", "would have 0 rows");
    train.assign(&[7], &[1.0]);
    mneme.ok("table publish serve --from train --cast f16");
    train.assign(&[8], &[1e6]);
    refused("serve --from train --cast f16", "key 8");
    refused("other --from train --cast f16", "key 8");
    refused("serve --from train", "give --cast f16");
    refused("other --from train --cast i8", "floats to floats");
    refused("train --from serve --cast f32", "end its pushes");
    refused("train --from train", "the table itself");
    refused("serve --from trian", "no table 'trian'");
    assert_eq!(client.list_tables().unwrap().len(), 2);
    assert_eq!(Rows::open(&client, "serve").pull(&[7, 8]), [1.0, 0.0]);
    train.gradient(&[7], &[1.0]);
}

#[test]
fn a_target_with_other_planes_padding_key_or_default_is_refused() {
    let dev = Dev::start();
    let create = |line: &str| {
        let line = format!("table create {line} --kind hashed");
        dev.mneme().ok(&line);
    };
    let planes = "--plane a:f32:1 --plane b:f32:1";
    create(&format!("train {planes}"));
    create(&format!("padded {planes} --padding-key 0"));
    create(&format!("ones {planes} --default 1"));
    create("swapped --plane b:f32:1 --plane a:f32:1");
    for (name, said) in [
        ("padded", "the padding key 0"),
        ("ones", "the default value 1"),
        ("swapped", "the planes b, a"),
    ] {
        let line = format!("table publish {name} --from train");
        dev.mneme().refused(1, &line, &[said]);
    }
}

#[test]
fn a_source_that_is_reset_meanwhile_is_not_published() {
    let dev = Dev::start();
    let client = dev.client();
    Rows::create(&client, dense("train", 9, 1, sgd(1.0))).assign(&[7], &[1.0]);
    let published = Publish::new("serve", "train").run_with(&client, &mut |_| {
        dev.client().reset_table("train").unwrap();
        ControlFlow::Continue(())
    });
    assert!(published.unwrap_err().to_string().contains("was reset"));
    assert_eq!(client.list_tables().unwrap().len(), 1);
}

#[test]
fn a_failed_publication_keeps_a_version_that_was_published_meanwhile() {
    let dev = Dev::start();
    let client = dev.client();
    Rows::create(&client, hashed("train", 1, sgd(1.0))).assign(&[7], &[1.0]);
    let publish = Publish::new("serve", "train");
    let interrupted = publish.run_with(&client, &mut |_| {
        publish.run(&dev.client()).unwrap();
        ControlFlow::Break(())
    });
    interrupted.unwrap_err();
    assert_eq!(Rows::open(&client, "serve").pull(&[7]), [1.0]);
}

#[test]
fn a_failed_import_keeps_a_version_that_was_published_meanwhile() {
    let dev = Dev::start();
    let client = dev.client();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("rows.npz");
    Rows::create(&client, hashed("train", 1, sgd(1.0))).assign(&[7], &[1.0]);
    Export::new(&file)
        .run(&client.table("train").unwrap())
        .unwrap();
    let import = Import::new("serve", file).seal(true);
    let creating = import.clone().create(true);
    let interrupted = creating.check(&client).unwrap().store(&mut |_| {
        import.run(&dev.client()).unwrap();
        ControlFlow::Break(())
    });
    assert!(matches!(interrupted, Err(AdminError::Interrupted)));
    assert_eq!(Rows::open(&client, "serve").pull(&[7]), [1.0]);
}

/// A batch holds 2048 of these rows, so the second one reuses a buffer that is too long for it.
#[test]
fn progress_comes_before_each_stored_batch_and_after_each_exported_one() {
    let dev = Dev::start();
    let client = dev.client();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("rows.npy");
    let train = Rows::create(&client, dense("train", 2050, 1024, sgd(1.0)));
    train.assign(&[0, 2049], &[1.0; 2048]);
    let mut done = Vec::new();
    let mut record = |now: Progress| done.push(now.done_rows);
    let table = client.table("train").unwrap();
    Export::new(&file).run_with(&table, &mut record).unwrap();
    let mut go_on = |now| {
        record(now);
        ControlFlow::Continue(())
    };
    let import = Import::new("imported", file).create(true);
    import.check(&client).unwrap().store(&mut go_on).unwrap();
    let publish = Publish::new("serve", "imported");
    publish.run_with(&client, &mut go_on).unwrap();
    // A version may still be stopped once all its rows are stored.
    assert_eq!(done, [2048, 2050, 0, 2048, 0, 2048, 2050]);
    let keys = [0, 1, 2047, 2048, 2049];
    assert_eq!(Rows::open(&client, "serve").pull(&keys), train.pull(&keys));
}

#[test]
fn a_table_that_exists_is_accepted_if_it_is_the_same() {
    let dev = Dev::start();
    let create = "table create t --kind hashed --dtype f32 --optimizer adagrad --exist-ok";
    let made = dev.ok(&format!("{create} --dim 4"));
    let again = dev.ok(&format!("{create} --dim 4 --opt lr=0.5"));
    assert_eq!(
        (&made["id"], &made["optimizer"]),
        (&again["id"], &again["optimizer"])
    );
    for (other, said) in [("--dim 8", "f32:4"), ("--dim 4 --opt eps=0.1", "eps=0.1")] {
        dev.refused(&format!("{create} {other}"), &["exists with", said]);
    }
}
