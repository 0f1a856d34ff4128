//! The pulls and pushes that most tests make.

use std::time::Duration;

use mneme_client::{ClientError, PullOptions, PushMode, PushOptions, PushReport, Table};

pub type Pushed = Result<PushReport, ClientError>;

/// The deadline of a push that must time out, but only after its frames were sent. It outlasts a
/// stall of the test's process.
pub const SENT_WITHIN_MS: u64 = 2000;

pub fn pull_within(ms: u64) -> PullOptions {
    PullOptions {
        deadline: Some(Duration::from_millis(ms)),
        ..PullOptions::default()
    }
}

pub fn push_within(ms: u64) -> PushOptions {
    PushOptions {
        deadline: Some(Duration::from_millis(ms)),
        ..PushOptions::default()
    }
}

/// Pulls with the default options.
pub async fn rows(table: &Table, keys: &[u64]) -> Result<Vec<f32>, ClientError> {
    let mut rows = vec![f32::NAN; keys.len() * table.spec().schema.dim() as usize];
    let options = PullOptions::default();
    table.pull_f32(keys, &mut rows, &options).await?;
    Ok(rows)
}

pub async fn assign(table: &Table, keys: &[u64], values: &[f32]) -> Pushed {
    let options = PushOptions::default();
    table.push(PushMode::Assign, keys, values, &options).await
}

pub async fn add(table: &Table, keys: &[u64], values: &[f32]) -> Pushed {
    let options = PushOptions::default();
    table.push(PushMode::Add, keys, values, &options).await
}

pub async fn add_within(table: &Table, keys: &[u64], values: &[f32], ms: u64) -> Pushed {
    let options = push_within(ms);
    table.push(PushMode::Add, keys, values, &options).await
}

pub async fn gradient(table: &Table, keys: &[u64], values: &[f32]) -> Pushed {
    let options = PushOptions::default();
    table.push(PushMode::Gradient, keys, values, &options).await
}

pub fn floats(bytes: &[u8]) -> Vec<f32> {
    let words = bytes.as_chunks::<4>().0.iter();
    words.map(|word| f32::from_le_bytes(*word)).collect()
}
