//! Files under a prefix in S3, through `object_store`. The endpoint and the credentials come from
//! the `AWS_` variables of the environment.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryStreamExt;
use mneme_proto::repository::S3_SCHEME;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path as Key;
use object_store::{
    BackoffConfig, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::{Backend, Upload};
use crate::limits::{
    S3_PART_BYTES, S3_PARTS_OF_ONE_SIZE, S3_PAUSE_MAX, S3_RETRIED_FOR, S3_RETRIES,
};

/// The sets of variables that each name a source of credentials. Without any, `object_store` would
/// ask the instance metadata service of EC2, which nobody has chosen.
const CREDENTIALS: [&[&str]; 6] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &[
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ],
    &["AWS_METADATA_ENDPOINT"],
    &["AWS_SKIP_SIGNATURE=true"],
];

/// Checks that the environment names a source of credentials.
fn check_credentials(variable: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    let is_set = |wanted: &&str| match wanted.split_once('=') {
        Some((name, value)) => variable(name).as_deref() == Some(value),
        None => variable(wanted).is_some_and(|value| !value.is_empty()),
    };
    if CREDENTIALS.iter().any(|all| all.iter().all(is_set)) {
        return Ok(());
    }
    Err(io::Error::other(
        "the environment has no credentials for S3: set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY, or AWS_METADATA_ENDPOINT to use the role of an EC2 instance",
    ))
}

fn io_error(error: object_store::Error) -> io::Error {
    let kind = match error {
        object_store::Error::NotFound { .. } => ErrorKind::NotFound,
        object_store::Error::AlreadyExists { .. } => ErrorKind::AlreadyExists,
        _ => ErrorKind::Other,
    };
    // A server's answer may have several lines.
    let text = error.to_string();
    io::Error::new(kind, Vec::from_iter(text.split_whitespace()).join(" "))
}

/// A client of one bucket, with the runtime that drives its connections.
#[derive(Debug)]
struct Bucket {
    client: AmazonS3,
    /// `None` only while the bucket is dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    /// Returns the bucket of a URL, and the key or prefix in it.
    fn open(url: &str) -> io::Result<(Arc<Self>, Key)> {
        let variable = |name: &str| std::env::var(name).ok();
        check_credentials(variable)?;
        let rest = url.strip_prefix(S3_SCHEME).unwrap_or(url);
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let key = Key::parse(key).map_err(io::Error::other)?;
        // This fails only if the process has a provider already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry = RetryConfig {
            backoff: BackoffConfig {
                max_backoff: S3_PAUSE_MAX,
                ..BackoffConfig::default()
            },
            max_retries: S3_RETRIES,
            retry_timeout: S3_RETRIED_FOR,
        };
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_retry(retry);
        let endpoints = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        let endpoint = endpoints.into_iter().find_map(variable);
        if endpoint.is_some_and(|endpoint| endpoint.starts_with("http:")) {
            builder = builder.with_allow_http(true);
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("mneme-s3")
            .enable_all()
            .build()?;
        let bucket = Self {
            client: builder.build().map_err(io_error)?,
            runtime: Some(runtime),
        };
        Ok((Arc::new(bucket), key))
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("the bucket is not dropped")
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime().block_on(request).map_err(io_error)
    }

    /// The size of an object, if it exists.
    fn size(&self, key: &Key) -> io::Result<Option<u64>> {
        match self.run(self.client.head(key)) {
            Ok(about) => Ok(Some(about.size)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn copy_to(&self, key: &Key, path: &Path) -> io::Result<()> {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        let mut file = File::create_new(path)?;
        let about = self.run(self.client.head(key))?;
        // Each part is a request of its own, so that a large object does not outlast the timeout.
        for start in (0..about.size).step_by(S3_PART_BYTES) {
            let options = object_store::GetOptions {
                range: Some((start..about.size.min(start + S3_PART_BYTES as u64)).into()),
                if_match: about.e_tag.clone(),
                ..Default::default()
            };
            let part = async { self.client.get_opts(key, options).await?.bytes().await };
            file.write_all(&self.run(part)?)?;
        }
        Ok(())
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // A node drops it within its own runtime, where waiting for another one is not allowed.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Debug)]
struct Prefix {
    bucket: Arc<Bucket>,
    prefix: Key,
}

impl Prefix {
    fn key(&self, name: &str) -> Key {
        let name = Key::from(name);
        self.prefix.parts().chain(name.parts()).collect()
    }
}

impl Backend for Prefix {
    fn create(&self, name: &str) -> io::Result<Box<dyn Upload>> {
        let key = self.key(name);
        if self.bucket.size(&key)?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        Ok(Box::new(NewObject::new(&self.bucket, key)))
    }

    fn put(&self, name: &str, bytes: &[u8], _: bool) -> io::Result<()> {
        let (client, key) = (&self.bucket.client, self.key(name));
        let put = client.put_opts(&key, bytes.to_vec().into(), PutMode::Create.into());
        self.bucket.run(put).map(drop)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let (bucket, key) = (&self.bucket, self.key(name));
        let range = offset..offset.saturating_add(bytes);
        match bucket.run(bucket.client.get_range(&key, range)) {
            Ok(bytes) => Ok(bytes.into()),
            // S3 refuses a range that starts at the object's end or behind it.
            Err(error) if error.to_string().contains("Range Not Satisfiable") => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let (client, key) = (&self.bucket.client, self.key(folder));
        let objects = self.bucket.run(client.list_with_delimiter(Some(&key)))?;
        let named = objects.objects.into_iter();
        let named = named.filter_map(|o| Some((o.location.filename()?.to_owned(), o.size)));
        Ok(named.collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.bucket.run(self.bucket.client.delete(&self.key(name))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn sync_removals(&self) -> io::Result<()> {
        Ok(())
    }

    fn batch_bytes(&self) -> u64 {
        S3_PART_BYTES as u64
    }
}

/// An object that is being uploaded. One part is sent while the next one is filled.
#[derive(Debug)]
struct NewObject {
    bucket: Arc<Bucket>,
    key: Key,
    part: Vec<u8>,
    parts: usize,
    /// `None` until the first part is full. A small object takes a single request.
    upload: Option<Box<dyn MultipartUpload>>,
    sending: Option<JoinHandle<object_store::Result<()>>>,
}

impl NewObject {
    fn new(bucket: &Arc<Bucket>, key: Key) -> Self {
        Self {
            bucket: Arc::clone(bucket),
            key,
            part: Vec::new(),
            parts: 0,
            upload: None,
            sending: None,
        }
    }

    fn wait_for_part(&mut self) -> io::Result<()> {
        match self.sending.take() {
            Some(sending) => self.bucket.run(async { sending.await? }),
            None => Ok(()),
        }
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.wait_for_part()?;
        let bucket = &self.bucket;
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(bucket.run(bucket.client.put_multipart(&self.key))?),
        };
        let part = upload.put_part(std::mem::take(&mut self.part).into());
        self.sending = Some(bucket.runtime().spawn(part));
        self.parts += 1;
        Ok(())
    }
}

impl Upload for NewObject {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let part_bytes = S3_PART_BYTES << (self.parts / S3_PARTS_OF_ONE_SIZE);
            let (now, later) = bytes.split_at(bytes.len().min(part_bytes - self.part.len()));
            self.part.extend_from_slice(now);
            if self.part.len() == part_bytes {
                self.send_part()?;
            }
            bytes = later;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if self.upload.is_some() && !self.part.is_empty() {
            self.send_part()?;
        }
        self.wait_for_part()?;
        let this = &mut *self;
        let whole = std::mem::take(&mut this.part).into();
        match &mut this.upload {
            Some(upload) => this.bucket.run(upload.complete())?,
            None => this.bucket.run(this.bucket.client.put(&this.key, whole))?,
        };
        this.upload = None;
        Ok(())
    }
}

impl Drop for NewObject {
    fn drop(&mut self) {
        if let Some(sending) = self.sending.take() {
            sending.abort();
        }
        if let Some(upload) = &mut self.upload {
            // If this fails too, only a lifecycle rule of the bucket removes the parts.
            let _ = self.bucket.run(upload.abort());
        }
    }
}

pub(super) fn open(url: &str) -> io::Result<Box<dyn Backend>> {
    let (bucket, prefix) = Bucket::open(url)?;
    Ok(Box::new(Prefix { bucket, prefix }))
}

pub(super) fn download(url: &str, folder: &Path) -> io::Result<PathBuf> {
    let (bucket, key) = Bucket::open(url)?;
    let copy = folder.join(key.filename().unwrap_or("bucket"));
    if key.filename().is_some() && !url.ends_with('/') && bucket.size(&key)?.is_some() {
        return bucket.copy_to(&key, &copy).map(|()| copy);
    }
    let mut objects: Vec<_> = bucket.run(bucket.client.list(Some(&key)).try_collect())?;
    // Some tools mark each folder by an empty object.
    objects.retain(|object| object.size > 0);
    if objects.is_empty() {
        let why = "there is no such object or prefix";
        return Err(io::Error::new(ErrorKind::NotFound, why));
    }
    for object in objects {
        // `object_store` refuses keys with `..`, so the path stays within the folder.
        let parts = object.location.prefix_match(&key).into_iter().flatten();
        let path = parts.fold(copy.clone(), |path, part| path.join(part.as_ref()));
        bucket.copy_to(&object.location, &path)?;
    }
    Ok(copy)
}

pub(super) fn upload(file: &Path, url: &str) -> io::Result<()> {
    let (bucket, key) = Bucket::open(url)?;
    let mut object = Box::new(NewObject::new(&bucket, key));
    let (mut file, mut part) = (File::open(file)?, vec![0; S3_PART_BYTES]);
    loop {
        match file.read(&mut part)? {
            0 => return object.finish(),
            bytes => object.write(&part[..bytes])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_must_be_named() {
        let check = |all: &[(&str, &str)]| {
            let found = |name: &str| all.iter().find(|(n, _)| *n == name);
            check_credentials(|name| found(name).map(|(_, value)| (*value).to_owned())).is_ok()
        };
        let (id, secret) = (("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b"));
        assert!(check(&[id, secret]) && check(&[("AWS_SKIP_SIGNATURE", "true")]));
        assert!(!check(&[]) && !check(&[id]) && !check(&[("AWS_SKIP_SIGNATURE", "false")]));
        assert!(!check(&[("AWS_ACCESS_KEY_ID", ""), secret]));
    }
}
