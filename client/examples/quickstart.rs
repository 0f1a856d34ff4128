//! One push and one pull. It needs a `mneme dev` with a table `items` of 4 f32 and an optimizer.

use mneme_client::{ClientSettings, PullOptions, PushMode, PushOptions, blocking::Client};

fn main() -> Result<(), mneme_client::ClientError> {
    let client = Client::connect_with_settings(ClientSettings::discover()?)?;
    let items = client.table("items")?;
    let keys = [7, 42];
    let gradients = [0.5_f32; 8];
    let options = PushOptions::default();
    items.push(PushMode::Gradient, &keys, &gradients, &options)?;
    let mut rows = [0.0; 8];
    items.pull_f32(&keys, &mut rows, &PullOptions::default())?;
    println!("{rows:?}");
    Ok(())
}
