//! `mneme cache`: caches of values by name, such as the KV blocks of inference engines.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use mneme_admin::reports::{CacheDescription, ValuePlace};
use mneme_client::blocking::{Cache, Client};
use mneme_client::{CacheOptions, ValueLocation};
use mneme_memory::parse_size;
use mneme_proto::limits::CACHE_LAYOUT_BYTES_MAX;
use mneme_proto::schema::TierChoice;
use serde_json::{Value, json};

use super::Session;
use crate::output::{bytes, columns, of};
use mneme_files as files;

/// Create and use caches: values of any size, put once by name, evicted by least recent use.
///
/// A cache has one copy, in memory and optionally on disk. It shares its name and its grants with
/// tables.
#[derive(Debug, Args)]
pub struct CacheArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(CreateArgs),
    /// List the caches that you may read.
    List,
    /// Show a cache's sizes and layout, what it holds, and its hits and misses.
    Describe {
        /// The cache.
        cache: String,
    },
    /// Store the bytes of a file under a name. A name that has a value keeps it.
    Put(Transfer),
    /// Write the value of a name to a file. It fails if there is none.
    Get(Transfer),
    /// Show where values are, and what a get of each costs from this host.
    Locate(Names),
    /// Mark values as used, so that they are evicted last. The first name stays longest.
    Touch(Names),
    /// Delete values. Their bytes stay in memory and on disk until other values overwrite them.
    Delete(Names),
    /// Delete all values, and clear their memory.
    Clear {
        /// The cache.
        cache: String,
    },
    /// Remove a cache and its values.
    Drop {
        /// The cache.
        cache: String,
    },
}

/// Create a cache. It takes all its memory at once.
#[derive(Debug, Args)]
struct CreateArgs {
    /// Its name: letters, digits, '_', '-' and '.'.
    cache: String,
    /// The room for values on all nodes together, such as 512GiB.
    #[arg(long, value_name = "B", value_parser = parse_size)]
    bytes: u64,
    /// The room for cold values on disk, such as 8TiB: at least --bytes. The cache then goes only
    /// to nodes with --cache-dir [default: none].
    #[arg(long, value_name = "B", value_parser = parse_size)]
    disk_bytes: Option<u64>,
    /// A file with a JSON object that says what the values mean, such as engine, model and dtype.
    /// A client with another layout cannot open the cache [default: an empty object].
    #[arg(long, value_name = "FILE")]
    layout: Option<PathBuf>,
    /// The unit in which values take memory: a power of two from 4KiB to 64KiB.
    #[arg(long, value_name = "B", value_parser = parse_size, default_value = "64KiB")]
    piece: u64,
    /// Shards, a power of two. A value takes at most an eighth of one [default: of at least 1 GiB
    /// each, as far as the nodes have room].
    #[arg(long, value_name = "S")]
    shards: Option<u32>,
    /// The kind of memory that holds the values. auto takes any.
    #[arg(long, value_name = "dram|cxl|auto", default_value_t)]
    tier: TierChoice,
}

#[derive(Debug, Args)]
struct Transfer {
    /// The cache.
    cache: String,
    /// The value's name.
    name: String,
    /// The file.
    file: PathBuf,
}

#[derive(Debug, Args)]
struct Names {
    /// The cache.
    cache: String,
    /// The values' names.
    #[arg(required = true)]
    names: Vec<String>,
}

/// What a command prints: as JSON, and as text.
type Report = (Value, String);

/// Runs the command.
///
/// # Errors
/// An option or a file is invalid, the cluster refuses, or a node does not answer.
pub fn run(args: &CacheArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let open = |name: &str| client.cache(name, None);
    let did = |cache: &str, did: &str| {
        let report = json!({ "cache": cache, "did": did });
        (report, format!("cache '{cache}' {did}"))
    };
    let (report, text) = match &args.command {
        Command::Create(args) => describe(&create(&client, args)?)?,
        Command::Describe { cache } => describe(&open(cache)?)?,
        Command::List => {
            let all = CacheDescription::all(&client)?;
            let text = CacheDescription::list_text(&all, &client.config().tenant);
            (json!({ "caches": all }), text)
        }
        Command::Put(args) => put(&open(&args.cache)?, args)?,
        Command::Get(args) => get(&open(&args.cache)?, args)?,
        Command::Locate(args) => locate(&open(&args.cache)?, &args.names)?,
        Command::Touch(args) => {
            let cache = open(&args.cache)?;
            tally(&cache, args, "touched", &cache.touch(&args.names, None)?)?
        }
        Command::Delete(args) => {
            let cache = open(&args.cache)?;
            tally(&cache, args, "deleted", &cache.delete(&args.names, None)?)?
        }
        // Opening the cache first keeps a mistyped name from emptying or dropping a table.
        Command::Clear { cache } => {
            open(cache).and_then(|_| client.reset_table(cache))?;
            did(cache, "cleared")
        }
        Command::Drop { cache } => {
            open(cache).and_then(|_| client.drop_table(cache))?;
            did(cache, "dropped")
        }
    };
    client.close();
    session.print(&report, || text)
}

fn create(client: &Client, args: &CreateArgs) -> anyhow::Result<Cache> {
    let mut options = CacheOptions::new(args.bytes);
    options.disk_bytes = args.disk_bytes.unwrap_or(0);
    options.piece_bytes = args.piece;
    options.shards = args.shards;
    options.tier = args.tier;
    if let Some(path) = &args.layout {
        // Allow a larger file than the cluster's limit, because its JSON may be indented.
        let text = files::read_json(path, "layout", 8 * CACHE_LAYOUT_BYTES_MAX as u64)?;
        options.layout = String::from_utf8(text).with_context(|| named(path))?;
    }
    Ok(client.create_cache(&args.cache, &options)?)
}

fn describe(cache: &Cache) -> anyhow::Result<Report> {
    let description = CacheDescription::of(cache)?;
    Ok((json!(description), description.text()))
}

fn named(path: &Path) -> String {
    format!("'{}'", path.display())
}

/// Fails if a node did not answer. Programs may treat that as a miss, but a user must know.
fn check_answered(cache: &Cache) -> anyhow::Result<()> {
    if cache.failures() > 0 {
        let name = &cache.table().spec().full_name();
        let why = Vec::from_iter(cache.last_failures().into_values()).join("; ");
        bail!(
            "a node of cache '{name}' does not answer ({why}): see `mneme cache describe {name}`"
        );
    }
    Ok(())
}

/// The report of a command that `did` something to each name that it `found`.
fn tally(cache: &Cache, args: &Names, did: &str, found: &[bool]) -> anyhow::Result<Report> {
    check_answered(cache)?;
    let count = found.iter().filter(|found| **found).count() as u64;
    let text = format!("{} {did}", of(count, "value"));
    Ok((json!({ "cache": args.cache, did: found }), text))
}

fn put(cache: &Cache, args: &Transfer) -> anyhow::Result<Report> {
    let name = &args.name;
    let limit = cache.geometry().value_bytes_max();
    let mut value = Vec::new();
    let file = std::fs::File::open(&args.file);
    file.and_then(|file| file.take(limit + 1).read_to_end(&mut value))
        .with_context(|| format!("cannot read {}", named(&args.file)))?;
    if value.len() as u64 > limit {
        let file = named(&args.file);
        let limit = bytes(limit);
        bail!("{file} exceeds the largest value size, {limit}: create a cache with larger shards");
    }
    let was_present = cache.exists(&[name], None)?[0];
    if !was_present && !cache.put(&[name], &[&[&value]], None)?[0] {
        check_answered(cache)?;
        bail!("other puts leave no room for '{name}' at present: try again");
    }
    let text = if was_present {
        format!("'{name}' has a value already, which stays")
    } else {
        format!("'{name}' stored: {}", bytes(value.len() as u64))
    };
    let report = json!({ "cache": args.cache, "name": name, "stored": !was_present });
    Ok((report, text))
}

fn get(cache: &Cache, args: &Transfer) -> anyhow::Result<Report> {
    let name = &args.name;
    let place = cache.locate(&[name], None)?.remove(0);
    let mut value = vec![0; place.map_or(0, |place| place.length as usize)];
    let Some(length) = cache.get(&[name], &mut [&mut [&mut value]], None)?[0] else {
        check_answered(cache)?;
        bail!("cache '{}' has no value '{name}'", args.cache);
    };
    let file = named(&args.file);
    std::fs::write(&args.file, &value[..length as usize])
        .with_context(|| format!("cannot write {file}"))?;
    let text = format!("'{name}' written to {file}: {}", bytes(length));
    let report = json!({ "cache": args.cache, "name": name, "length": length });
    Ok((report, text))
}

fn locate(cache: &Cache, names: &[String]) -> anyhow::Result<Report> {
    let places = cache.locate(names, None)?;
    check_answered(cache)?;
    let line = |(name, place): (&String, &Option<ValueLocation>)| match place {
        Some(place) => vec![
            name.clone(),
            bytes(place.length),
            place.node.clone(),
            ValuePlace::json(place)["tier"]
                .as_str()
                .unwrap_or_default()
                .into(),
            place.path.word().into(),
            format!("{:.0} us", place.predicted_us),
        ],
        None => vec![name.clone(), "no value".into()],
    };
    let header = ["name", "length", "node", "tier", "path", "predicted"];
    let text = columns(&header, names.iter().zip(&places).map(line));
    let places = Vec::from_iter(places.iter().map(|own| own.as_ref().map(ValuePlace::json)));
    Ok((json!({ "names": names, "places": places }), text))
}
