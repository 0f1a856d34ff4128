//! A shard whose rows were all deleted gives its memory back, and goes on serving.

use mneme_client::{Optimizer, PathChoice, PushMode};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, hashed, with_shards};
use mneme_tests::{Dev, wait_until};

/// I-1, I-6: a reader that had the old region mapped sees the rows of the new one.
#[test]
fn another_table_gets_the_memory_of_deleted_rows() {
    let mut dev = Dev::start_with(&["--memory", "dram:16MiB"]);
    let client = dev.client();
    let spec = |name| with_shards(2, hashed(name, 256, Optimizer::None));
    let (first, second) = (
        Rows::create(&client, spec("a")),
        Rows::create(&client, spec("b")),
    );
    let (keys, values): (Vec<u64>, _) = ((0..9000).collect(), vec![1.0; 9000 * 256]);
    first.assign(&keys, &values);
    let in_place = Rows::open(&dev.client_by(PathChoice::Local), "a");
    assert_eq!(in_place.lane(5), 1.0);
    let refused = second.push(PushMode::Assign, &keys, &values).unwrap_err();
    assert_contains!(refused, "empty a table");

    first.push(PushMode::Delete, &keys, &[]).unwrap();
    wait_until(SOON, "the other table has room", || {
        second.push(PushMode::Assign, &keys, &values).is_ok()
    });
    assert_eq!(in_place.lane(5), 0.0);
    first.assign(&[5], &[2.0; 256]);
    assert_eq!((in_place.lane(5), first.count()), (2.0, 1));

    dev.kill_all();
    dev.start_all_with(&["--memory", "dram:64MiB"]);
    let first = Rows::open(&dev.client(), "a");
    assert_eq!((first.lane(5), first.count()), (2.0, 1));
}
