//! What `--deadline` bounds.

use std::net::UdpSocket;

use mneme_tests::Mneme;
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
