//! Imports a file into a new table, and prints the table's description.
//!
//! ```text
//! MNEME_CONFIG=data/client.toml cargo run -p mneme-admin --example import -- TABLE FILE
//! ```

use std::error::Error;
use std::process::ExitCode;

use mneme_admin::Import;
use mneme_admin::reports::Description;
use mneme_client::ClientSettings;
use mneme_client::blocking::Client;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, file] = &arguments[..] else {
        return Err("usage: import TABLE FILE".into());
    };
    let client = Client::connect_with_settings(ClientSettings::from_env()?)?;
    let imported = Import::new(name, file).create(true).run(&client)?;
    println!("{}\n", imported.text());
    println!("{}", Description::of(&client, &client.table(name)?)?.text());
    client.close();
    Ok(())
}
