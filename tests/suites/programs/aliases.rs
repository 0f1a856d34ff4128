//! Names that release 0.2.0 exported from crates other than the client's, and that are aliases now.
//! Nothing else uses them. This file fails to compile if one is removed.

use mneme_net::identity::Reloader;
use mneme_net::{Places, limits};
use mneme_server::shard::rows::{ArchivedRoom, Room, RoomResolver};

const _: Option<(Room, ArchivedRoom, RoomResolver)> = None;
const _: u32 = limits::SILENT_LOOKS_MAX;
const _: () = {
    let _ = Reloader::look;
    let _ = Places::has_room;
};
