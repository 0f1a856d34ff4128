//! Copies objects into a local folder, each under its key, and files from there back into S3.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{TryStreamExt, stream};
use object_store::ObjectStoreExt;
use object_store::path::Path as Key;
use object_store::{GetOptions, ObjectMeta, ObjectStore};

use super::{Bucket, NewObject, io_error};
use crate::limits::{S3_PART_BYTES, S3_PARTS_AT_ONCE, S3_UPLOAD_ATTEMPTS};
use crate::store::{Buffers, Upload};

/// A local folder that stands for a bucket. All paths of its calls lie in that folder.
#[derive(Debug)]
pub struct Mirror {
    bucket: Arc<Bucket>,
    root: PathBuf,
}

impl Mirror {
    /// Lets `root` stand for the bucket of `url`, and returns the path that stands for `url`. The
    /// endpoint and the credentials come from the `AWS_` variables of the environment.
    ///
    /// # Errors
    /// The URL or the variables are invalid, or this build has no S3.
    pub fn open(url: &str, root: &Path) -> io::Result<(Self, PathBuf)> {
        let (bucket, key) = Bucket::open(url, false)?;
        let root = root.to_owned();
        let mirror = Self { bucket, root };
        let path = mirror.path_of(&key);
        Ok((mirror, path))
    }

    /// `object_store` refuses keys with `..`, so the path stays within the folder.
    fn path_of(&self, key: &Key) -> PathBuf {
        let parts = key.parts();
        parts.fold(self.root.clone(), |path, part| path.join(part.as_ref()))
    }

    fn key_of(&self, path: &Path) -> io::Result<Key> {
        let inner = path.strip_prefix(&self.root).map_err(io::Error::other)?;
        Key::parse(inner.to_string_lossy()).map_err(io::Error::other)
    }

    /// The object at `path`, if there is one.
    fn head(&self, path: &Path) -> io::Result<Option<ObjectMeta>> {
        if path == self.root {
            Ok(None)
        } else {
            self.bucket.head(&self.key_of(path)?)
        }
    }

    /// Downloads the objects at those of `paths` that exist. Returns whether all do.
    ///
    /// # Errors
    /// S3 or the folder fails.
    pub fn fetch_files(&self, paths: &[PathBuf]) -> io::Result<bool> {
        let found = paths.iter().filter_map(|path| self.head(path).transpose());
        let found: Vec<_> = found.collect::<Result<_, _>>()?;
        for object in &found {
            self.create(&object.location)?;
        }
        self.fill(&found).map(|()| found.len() == paths.len())
    }

    /// Creates a local file for each object under `path`, and downloads its contents only if
    /// `with_contents` is set. Returns whether there are any objects.
    ///
    /// # Errors
    /// S3 or the folder fails.
    pub fn fetch_folder(&self, path: &Path, with_contents: bool) -> io::Result<bool> {
        let bucket = &self.bucket;
        let prefix = self.key_of(path)?;
        let mut objects: Vec<_> = bucket.run(bucket.client.list(Some(&prefix)).try_collect())?;
        let paths = Vec::from_iter(objects.iter().map(|o| self.path_of(&o.location)));
        let folders = BTreeSet::from_iter(paths.iter().flat_map(|path| path.ancestors().skip(1)));
        for (object, own) in objects.iter().zip(&paths) {
            // Some tools mark a folder by an empty object. `object_store` drops the slash at the
            // end of its key, so it is listed like an empty file, and not found under that key.
            let is_folder = own == path
                || object.size == 0 && (folders.contains(&**own) || self.head(own)?.is_none());
            if is_folder {
                fs::create_dir_all(own)?
            } else {
                self.create(&object.location)?
            }
        }
        objects.retain(|object| with_contents && object.location != prefix);
        self.fill(&objects).map(|()| !paths.is_empty())
    }

    fn create(&self, key: &Key) -> io::Result<()> {
        let path = self.path_of(key);
        let made = path.parent().map_or(Ok(()), fs::create_dir_all);
        let made = made.and_then(|()| File::create(&path));
        let why = |error| format!("cannot create a file in TMPDIR for '{key}': {error}");
        made.map(drop).map_err(|error| io::Error::other(why(error)))
    }

    /// Downloads objects into their empty files, several ranges at a time.
    fn fill(&self, objects: &[ObjectMeta]) -> io::Result<()> {
        let ranges = objects.iter().flat_map(|object| {
            let starts = (0..object.size).step_by(S3_PART_BYTES as usize);
            starts.map(move |start| Ok((object, start..object.size.min(start + S3_PART_BYTES))))
        });
        let all =
            stream::iter(ranges).try_for_each_concurrent(S3_PARTS_AT_ONCE, |(object, range)| {
                let task = tokio::spawn(self.fill_range(object, range));
                async { task.await? }
            });
        self.bucket.runtime().block_on(all)
    }

    fn fill_range(
        &self,
        object: &ObjectMeta,
        range: Range<u64>,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let client = self.bucket.client.clone();
        let key = object.location.clone();
        let path = self.path_of(&key);
        let start = range.start;
        let options = GetOptions {
            range: Some(range.into()),
            if_match: object.e_tag.clone(),
            ..GetOptions::default()
        };
        async move {
            let bytes = match async { client.get_opts(&key, options).await?.bytes().await }.await {
                Err(object_store::Error::Precondition { .. }) => {
                    let why = format!("'{key}' was replaced while it was read: try again");
                    return Err(io::Error::other(why));
                }
                read => read.map_err(io_error)?,
            };
            let write = move || {
                let file = File::options().write(true).open(path);
                let written = file.and_then(|file| file.write_all_at(&bytes, start));
                written.map_err(|error| io::Error::other(format!("its copy in TMPDIR: {error}")))
            };
            tokio::task::spawn_blocking(write).await?
        }
    }

    /// The version of the object at `path`. With write-only credentials it is always `None`.
    fn version(&self, path: &Path) -> io::Result<Option<String>> {
        match self.head(path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
            found => Ok(found?.and_then(|object| object.e_tag)),
        }
    }

    /// Checks that the server answers, and makes the folder of a file that is to be stored.
    ///
    /// # Errors
    /// S3 or the folder fails.
    pub fn prepare(&self, path: &Path) -> io::Result<()> {
        if path == self.root {
            return Err(io::Error::other("it must be s3://BUCKET/KEY"));
        }
        self.version(path)?;
        path.parent().map_or(Ok(()), fs::create_dir_all)
    }

    /// Uploads files that belong together. Existing objects are replaced only when all files have
    /// been sent. The first is deleted before the others change and comes last, so that it is never
    /// found beside those of another upload.
    ///
    /// # Errors
    /// S3 or a file fails.
    pub fn store(&self, paths: &[PathBuf]) -> io::Result<()> {
        let share_bytes = S3_PARTS_AT_ONCE as u64 * S3_PART_BYTES;
        let buffers = Buffers::new(share_bytes as u32, &self.root);
        let attempt = || {
            let sent = paths.iter().map(|path| self.send(path, &buffers));
            let mut sent: Vec<_> = sent.collect::<Result<_, _>>()?;
            if sent.len() > 1 && sent[0].replaced.take().is_some() {
                let key = self.key_of(&paths[0])?;
                self.bucket.run(self.bucket.client.delete(&key))?;
            }
            sent.into_iter()
                .rev()
                .try_for_each(|object| Box::new(object).finish())
        };
        for _ in 0..S3_UPLOAD_ATTEMPTS {
            match attempt() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                ended => return ended,
            }
        }
        let why = "the server answers each upload with 404 Not Found: check AWS_ENDPOINT_URL";
        Err(io::Error::other(why))
    }

    fn send(&self, path: &Path, buffers: &Arc<Buffers>) -> io::Result<NewObject> {
        let mut file = File::open(path)?;
        let mut piece = vec![0; 1 << 20];
        let bytes = file.metadata()?.len();
        let mut object = NewObject::new(&self.bucket, buffers, self.key_of(path)?, bytes);
        object.replaced = self.version(path)?;
        loop {
            match file.read(&mut piece)? {
                0 => return object.send_all().map(|()| object),
                bytes => object.write(&piece[..bytes])?,
            }
        }
    }
}
