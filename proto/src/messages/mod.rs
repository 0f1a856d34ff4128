//! Control messages, maps and refusals: what clients, nodes and the catalogue tell each other as
//! rkyv archives, and the records that these carry.

pub(crate) mod attached;
pub mod backup;
pub mod bundle;
pub mod cache;
pub mod capacity;
pub mod codec;
pub mod control;
pub mod grant;
pub mod grantee;
pub mod health;
pub mod heartbeat;
pub mod holders;
pub mod lineage;
pub mod maintenance;
pub mod map;
pub mod map_update;
pub mod member;
pub mod moves;
pub(crate) mod node_control;
pub mod publish;
pub mod quota;
pub mod rdma;
pub mod records;
pub mod recovery;
pub mod refusal;
pub mod refusal_code;
pub mod repository;
pub mod revocation;
mod row_refusals;
pub mod scrub;
pub mod snapshot;
pub mod status;
pub mod table_options;
pub mod tenant;
pub mod traffic;
pub mod words;
