//! A local socket that is a file, for clients that share a directory with the node but not its
//! network namespace.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

/// How the name of every node's socket begins.
pub(super) const NAME_PREFIX: &str = "mneme-";

/// The file of a listening socket. Dropping it deletes the file.
#[derive(Debug)]
pub(super) struct SocketFile(String);

impl SocketFile {
    /// Binds the socket `name` in `directory`, and deletes the sockets that killed nodes have left.
    pub(super) fn bind(directory: &Path, name: &str) -> io::Result<(UnixListener, Self)> {
        let directory = std::path::absolute(directory)?;
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(&directory)?.flatten() {
            if is_abandoned(&entry.path()) {
                // Another node may delete it first.
                let _ = fs::remove_file(entry.path());
            }
        }
        // Rename the socket only once it listens, so that no other node deletes it as stale.
        let hidden = directory.join(format!(".{name}"));
        let path = directory.join(name);
        let text = path.to_str().ok_or(io::ErrorKind::InvalidFilename)?;
        let socket = UnixListener::bind(&hidden)?;
        fs::set_permissions(&hidden, Permissions::from_mode(0o666))?;
        fs::rename(&hidden, &path)?;
        Ok((socket, Self(text.to_owned())))
    }

    pub(super) fn path(&self) -> &str {
        &self.0
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next node that starts deletes the file.
        let _ = fs::remove_file(&self.0);
    }
}

/// Whether a file is named as [`LocalListener::bind_in`](super::LocalListener::bind_in) names them.
fn is_of_a_node(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let digits = name.and_then(|name| name.strip_prefix(NAME_PREFIX));
    digits.is_some_and(|d| d.len() == 32 && d.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn is_abandoned(path: &Path) -> bool {
    let dial = || {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        connect(&socket, &SocketAddrUnix::new(path)?)
    };
    is_of_a_node(path) && dial() == Err(Errno::CONNREFUSED)
}

/// The address for a socket name that a node has sent. The name is checked, so that a node cannot
/// direct a client to another program's socket file.
pub(super) fn address_of(name: &str) -> io::Result<SocketAddrUnix> {
    match Path::new(name) {
        path if path.is_absolute() && is_of_a_node(path) => Ok(SocketAddrUnix::new(path)?),
        _ => Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?),
    }
}
