//! Who may read the files in a directory (I-13).
//!
//! They are private to their owner, unless the directory is *shared*: it has the set-group-ID bit,
//! and its group but nobody else may enter it. The directory thus holds the setting, and all its
//! writers follow it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{ANNOUNCEMENT_END, DATA, MANIFEST_END};

const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_FOLDER: u32 = 0o700;
/// Files are never changed, so the group need not write them.
const SHARED_FILE: u32 = 0o640;
const SHARED_FOLDER: u32 = 0o2770;
/// The bits that mark a shared directory.
const SHARED: u32 = 0o2010;
/// All bits of a mode but the file's type.
const MODE: u32 = 0o7777;
/// The list of this host's groups.
const GROUPS: &str = "/etc/group";

/// Whether a directory of this mode is shared. A directory that anyone may enter is not: project
/// folders and Kubernetes volumes often have such a mode without anyone choosing their group.
const fn is_shared(mode: u32) -> bool {
    mode & (SHARED | 0o001) == SHARED
}

/// The modes of what is created in one directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Modes {
    file: u32,
    folder: u32,
}

impl Modes {
    pub(super) fn of(root: &Path) -> io::Result<Self> {
        let mode = fs::metadata(root)?.mode();
        let (file, folder) = if is_shared(mode) {
            (SHARED_FILE, PRIVATE_FOLDER | (mode & SHARED_FOLDER))
        } else {
            (PRIVATE_FILE, PRIVATE_FOLDER)
        };
        Ok(Self { file, folder })
    }

    pub(super) fn create_folder(self, path: &Path) -> io::Result<()> {
        DirBuilder::new().mode(self.folder).create(path)?;
        undo_umask(&open_itself(path)?, self.folder)
    }

    pub(super) fn create_file(self, path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(self.file);
        let file = options.open(path)?;
        undo_umask(&file, self.file)?;
        Ok(file)
    }
}

fn undo_umask(file: &File, mode: u32) -> io::Result<()> {
    if file.metadata()?.mode() & mode == mode {
        return Ok(());
    }
    // Some file systems fix the modes when they are mounted, and refuse changes.
    let refusals = [ErrorKind::PermissionDenied, ErrorKind::Unsupported];
    match file.set_permissions(Permissions::from_mode(mode)) {
        Err(error) if refusals.contains(&error.kind()) => Ok(()),
        changed => changed,
    }
}

/// Creates a directory for snapshots and its missing parents, and makes their names durable. It is
/// private unless its parent is shared. A directory that exists stays as it is.
///
/// # Errors
/// The operating system's error.
pub fn make_directory(path: &Path) -> io::Result<()> {
    mneme_proto::repository::check_local(path).map_err(io::Error::other)?;
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|path| !path.exists()).count();
    if let Some(parent) = path.parent().filter(|_| !path.is_dir()) {
        // The parents follow the umask, so that a group can reach the directory once it is shared.
        fs::create_dir_all(parent)?;
        match Modes::of(parent)?.create_folder(&path) {
            Err(_) if path.is_dir() => {}
            made => made?,
        }
    }
    let mut parents = path.ancestors().skip(1).take(missing);
    parents.try_for_each(mneme_host::disk::sync_folder)
}

/// Gives a group of users access to a directory and its snapshots. Files that another user owns are
/// skipped; that user must repeat the call to share them.
pub(super) fn share(root: &Path, group: &str) -> io::Result<()> {
    let gid = group_id(group)?;
    let about = fs::metadata(root)?;
    let was_shared = is_shared(about.mode()) && about.gid() == gid;
    let mut own = Vec::new();
    let mut foreign = None;
    for folder in [DATA, ""].into_iter().filter(|f| root.join(f).exists()) {
        let entries = match fs::read_dir(root.join(folder)) {
            Err(error) if was_shared && error.kind() == ErrorKind::PermissionDenied => continue,
            entries => entries?,
        };
        for entry in entries {
            let name = Path::new(folder).join(entry?.file_name());
            match name.to_string_lossy().as_ref() {
                "lost+found" => {}
                name if name == DATA || is_file_of_place(name) => own.push(root.join(name)),
                name => foreign = Some(name.to_owned()),
            }
        }
    }
    match foreign {
        // The directory comes last, so that it counts as shared only when all its files are.
        None => own.push(fs::canonicalize(root)?),
        Some(_) if was_shared => {}
        // Refuse an unrelated file, because the group could delete it.
        Some(name) => {
            let why = format!("it also holds '{name}': share a directory with only snapshots");
            return Err(io::Error::other(why));
        }
    }
    let is_of_other = |path: &Path| path.metadata().is_ok_and(|own| own.uid() != about.uid());
    let may_stay = |path: &Path| was_shared || is_of_other(path);
    for path in &own {
        match open_to(path, gid) {
            // A temporary file was renamed meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied && may_stay(path) => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let why = format!("only its owner can share it, and must be in group '{group}'");
                return Err(io::Error::new(error.kind(), why));
            }
            other => other?,
        }
    }
    Ok(())
}

/// Whether a snapshot has written the file, under its final name or a temporary one.
fn is_file_of_place(name: &str) -> bool {
    let temporary = name.strip_suffix(".tmp").and_then(|n| n.rsplit_once('.'));
    let name = temporary.map_or(name, |(name, _)| name);
    let ends = [
        MANIFEST_END,
        ANNOUNCEMENT_END,
        ".rows",
        ".index",
        ".catalogue",
        ".part",
    ];
    ends.iter().any(|end| name.ends_with(end))
}

/// Opens a file or a folder to change its mode. Others may write its directory, so a symbolic link
/// is not followed.
fn open_itself(path: &Path) -> rustix::io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).map(File::from)
}

fn open_to(path: &Path, gid: u32) -> io::Result<()> {
    let file = match open_itself(path) {
        Err(Errno::LOOP) => return Ok(()),
        file => file?,
    };
    let about = file.metadata()?;
    let mode = if about.is_dir() {
        SHARED_FOLDER
    } else {
        SHARED_FILE
    };
    if (about.gid(), about.mode() & MODE) == (gid, mode) {
        return Ok(());
    }
    fchown(&file, None, Some(gid))?;
    file.set_permissions(Permissions::from_mode(mode))
}

/// The number of a group that is given by its name or by its number.
fn group_id(group: &str) -> io::Result<u32> {
    let groups = fs::read_to_string(GROUPS).unwrap_or_default();
    let listed = groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(group)).then(|| fields.nth(1))?
    });
    let gid = listed.unwrap_or(group).parse().ok();
    // The highest number tells `chown` to change nothing.
    gid.filter(|gid| *gid != u32::MAX).ok_or_else(|| {
        io::Error::other(format!(
            "{GROUPS} has no group '{group}': give its number, which `getent group {group}` prints"
        ))
    })
}
