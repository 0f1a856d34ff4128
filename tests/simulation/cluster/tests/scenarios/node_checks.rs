//! What a node checks when it reads a frame of pulls in one pass. The frames come over a bare link,
//! because a client would soon learn the new map and stop sending them.

use mneme_client::{Level, TenantChange};
use mneme_net::cert::issue_in_tenant;
use mneme_net::{Endpoint, Identity, Link, LinkOptions, Principal, Role};
use mneme_proto::frame::{FrameKind, Missing, PulledView};
use mneme_proto::map::TableMap;

use super::*;

const COPIED: &str = "a frame's rows were copied in one pass";

/// A client of the tenant `red` that keeps using one map.
struct StaleReader {
    _dialer: Endpoint,
    link: Link,
    body: Vec<u8>,
}

/// The body of a pull of key 0, from a table with one shard.
fn pull_body(map: &TableMap) -> Vec<u8> {
    let [one, shard] = [1_u32, 0].map(u32::to_le_bytes);
    let header: [&[u8]; 5] = [
        &map.table.0.to_le_bytes(),
        &map.generation.0.to_le_bytes(),
        &one,
        &one,
        &[Missing::Default as u8, 0, 0, 0, 0, 0, 0, 0],
    ];
    let group: [&[u8]; 3] = [&shard, &one, &map.shards[0].epoch.0.to_le_bytes()];
    [header.concat(), group.concat(), vec![0; 8]].concat()
}

fn soon() -> std::time::Instant {
    mneme_host::clock::now() + TAKEN_OVER
}

/// The identity of a client of the tenant `red`, which may read the table `t`.
pub(super) async fn granted_reader(scene: &Scene) -> std::path::PathBuf {
    let client = &scene.client;
    (client.create_tenant("red", TenantChange::default()).await).unwrap();
    (client.grant("t", "tenant:red", Some(Level::Read)).await).unwrap();
    let authority = client.config().identity.with_file_name("authority");
    let folder = authority.with_file_name("reader.identity");
    let principal = Principal {
        role: Role::Client,
        name: "reader".into(),
    };
    let now = mneme_host::clock::wall();
    let year = Duration::from_hours(365 * 24);
    let tenant = Some("red");
    issue_in_tenant(
        &authority,
        &principal,
        tenant,
        &folder,
        now - year,
        now + year,
    )
    .unwrap();
    folder
}

impl StaleReader {
    /// Connects, and checks that the node answers in one pass.
    async fn of(scene: &Scene, table: &Table) -> Self {
        let folder = granted_reader(scene).await;
        let dialer = Endpoint::dialer(Identity::load(&folder).unwrap(), LinkOptions::default());
        let dialer = dialer.unwrap();
        let map = scene.client.table("t").await.unwrap().map();
        let address = map.nodes[0].address.parse().unwrap();
        let link = dialer.connect(address, Role::Node, soon()).await;
        let reader = Self {
            _dialer: dialer,
            link: link.unwrap(),
            body: pull_body(&map),
        };
        assert_eq!(pull(table).await.unwrap(), 1.0);
        let before = scene.times(COPIED);
        assert_eq!(reader.pull().await, Some(1.0));
        assert_eq!(scene.times(COPIED), before + 1);
        reader
    }

    /// The value of key 0, or `None` if the node refuses the pull.
    async fn pull(&self) -> Option<f32> {
        let body = vec![self.body.clone().into()];
        let answer = self.link.call(FrameKind::Pull, 1, body, soon()).await;
        let answer = answer.unwrap();
        let body = (answer.kind == FrameKind::Pulled).then(|| answer.body.into_contiguous())?;
        let view = PulledView::parse(&body).unwrap();
        (view.refusals.is_empty()).then(|| f32::from_le_bytes(view.rows.try_into().unwrap()))
    }
}

pub(super) async fn one_shard(scene: &Scene) -> Table {
    let mut spec = spec("t");
    spec.shards = 1;
    let table = scene.client.create_table(spec).await.unwrap();
    assert_eq!(count(&table).await, 1.0);
    table
}

/// I-3
#[test]
fn a_frame_of_an_earlier_epoch_is_refused() {
    play(1, 1, async |scene| {
        let reader = StaleReader::of(scene, &one_shard(scene).await).await;
        let table = scene.client.reset_table("t").await.unwrap();
        assert_eq!(count(&table).await, 1.0);
        assert_eq!(reader.pull().await, None);
    });
}

/// I-8
#[test]
fn a_frame_reads_the_version_that_it_names() {
    play(1, 1, async |scene| {
        let table = one_shard(scene).await;
        table.seal(None).await.unwrap();
        let reader = StaleReader::of(scene, &table).await;
        for (value, read) in [(2.0_f32, Some(1.0)), (3.0, None)] {
            let keys = keys();
            let mut loader = table.load(LoadRows::Keys(&keys), None).await.unwrap();
            let rows = value.to_le_bytes().repeat(KEYS);
            loader.put(LoadAt::Keys(&keys), &rows).await.unwrap();
            loader.publish().await.unwrap();
            assert_eq!(pull(&table).await.unwrap(), value);
            assert_eq!(reader.pull().await, read);
        }
    });
}

/// I-3
#[test]
fn a_frame_after_the_lease_is_refused() {
    play(1, 1, async |scene| {
        let reader = StaleReader::of(scene, &one_shard(scene).await).await;
        scene.strike("member1", Fault::Isolation).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(reader.pull().await, None);
    });
}

/// I-3
#[test]
fn a_frame_during_which_the_lease_ends_is_refused() {
    play(1, 1, async |scene| {
        let reader = StaleReader::of(scene, &one_shard(scene).await).await;
        scene.stall_at(COPIED, Duration::from_secs(3));
        assert_eq!(reader.pull().await, None);
    });
}

/// I-13
#[test]
fn a_frame_after_a_revocation_is_refused() {
    play(1, 1, async |scene| {
        let reader = StaleReader::of(scene, &one_shard(scene).await).await;
        for (level, read) in [(None, None), (Some(Level::Read), Some(1.0))] {
            scene.client.grant("t", "tenant:red", level).await.unwrap();
            assert_eq!(reader.pull().await, read);
        }
    });
}
