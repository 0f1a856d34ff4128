//! What `--deadline` bounds.

use std::net::UdpSocket;

use mneme_client::limits::DEADLINE_DEFAULT;
use mneme_tests::files::write_filled_npy;
use mneme_tests::limits::SOON;
use mneme_tests::{Dev, Mneme, wait_until};
use tempfile::TempDir;

#[test]
fn the_deadline_bounds_connecting_to_a_silent_catalogue() {
    let folder = TempDir::new().unwrap();
    let mneme = Mneme::new().in_folder(folder.path());
    mneme.ok("cert init ca");
    mneme.ok("cert issue admin --authority ca --role admin --out admin");
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let config = folder.path().join("client.toml");
    // The harness gives a command up long before this timeout.
    let text = format!("catalogue = ['{address}']\nidentity = 'admin'\nconnect_timeout = '10m'\n");
    std::fs::write(&config, text).unwrap();

    let output = Mneme::on(config).run("status --deadline 1s");
    assert_eq!(output.code, 1, "{output:#?}");
    // A packet shows that the command failed while connecting, and not over its configuration.
    silent.set_nonblocking(true).unwrap();
    assert!(silent.recv(&mut [0; 2048]).is_ok(), "{output:#?}");
}

#[test]
fn only_a_chosen_deadline_bounds_a_long_step() {
    let dev = Dev::start();
    let config = std::fs::read_to_string(dev.config()).unwrap();
    assert_contains!(config, "deadline = \"5s\"");
    let chosen = dev.path("chosen.toml");
    std::fs::write(&chosen, config.replace("\"5s\"", "\"1s\"")).unwrap();
    let file = dev.path("rows.npy");
    write_filled_npy(&file, &[1000, 1], 1.0);
    let line = ["import", "t", file.to_str().unwrap()];
    dev.mneme().ok(&[line[0], line[1], line[2], "--create"]);

    // After one import, the node refuses pushes for four default deadlines.
    let rate = 1000 / (4 * DEADLINE_DEFAULT.as_secs());
    dev.ok(&format!("tenant set default --rows-per-s {rate}"));
    wait_until(SOON, "the rate limit", || {
        let import = Mneme::on(chosen.clone()).run(&line);
        import.stderr.contains("rows-per-s")
    });
    dev.mneme().ok(&line);
}
