//! The connection to the fabric. Once the fabric has ended, every verb fails with EIO.

use std::ffi::{CStr, OsStr, c_int};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use serde::de::DeserializeOwned;

use crate::calls::{Call, SOCKET, encode, receive, send};

/// The folder of this copy of the library.
fn folder() -> &'static Path {
    // SAFETY: the address is in this library, which is never unloaded.
    let file = unsafe {
        let mut found = std::mem::zeroed();
        libc::dladdr((folder as *const ()).cast(), &raw mut found);
        CStr::from_ptr(found.dli_fname)
    };
    let file = Path::new(OsStr::from_bytes(file.to_bytes()));
    file.parent().expect("a file has a folder")
}

fn ask<T: DeserializeOwned>(stream: &UnixStream, call: &Call) -> Result<T, c_int> {
    let answer = send(stream, &encode(call)).and_then(|()| {
        if call.is_answered() {
            receive(stream)
        } else {
            postcard::from_bytes(&encode(&Ok::<(), c_int>(()))).map_err(std::io::Error::other)
        }
    });
    answer.unwrap_or(Err(libc::EIO))
}

/// Opens a connection with its first call.
pub fn open<T: DeserializeOwned>(first: &Call) -> Result<(UnixStream, T), c_int> {
    let stream = UnixStream::connect(folder().with_file_name(SOCKET)).or(Err(libc::EIO))?;
    let answer = ask(&stream, first)?;
    Ok((stream, answer))
}

pub fn call<T: DeserializeOwned>(call: &Call) -> Result<T, c_int> {
    static STREAM: LazyLock<Result<Mutex<UnixStream>, c_int>> = LazyLock::new(|| {
        let host = folder().file_name().and_then(OsStr::to_str);
        let host = host.and_then(|host| host.parse().ok()).ok_or(libc::EIO)?;
        let process = std::process::id();
        open(&Call::Hello { host, process }).map(|(stream, ())| stream.into())
    });
    let stream = STREAM.as_ref().map_err(|error| *error)?.lock();
    ask(&stream.expect("no call panics"), call)
}

/// The result of a verb that returns an error number.
pub fn code(result: Result<(), c_int>) -> c_int {
    result.err().unwrap_or(0)
}

/// Sets `errno`, and returns `failure`.
pub fn fail<T>(error: c_int, failure: T) -> T {
    // SAFETY: the location is this thread's.
    unsafe { *libc::__errno_location() = error };
    failure
}
