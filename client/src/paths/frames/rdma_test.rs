//! Finds out which ports of this host reach a node over RDMA, and measures each.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use mneme_host::clock;
use mneme_net::rdma::{Destination, Device, Read, ReadPair, Reader, Route};
use mneme_proto::limits::RDMA_TEST_BYTES;
use mneme_proto::rdma::Purpose;

use super::quic::QuicNode;
use super::rdma_features::{RdmaFeatureTest, test_features};
use super::rdma_rail::{Rail, in_device, soon, unexpected};
use super::rdma_routes::Ports;
use crate::error::NodeFault;
use crate::limits::RDMA_TEST_TIME;
use crate::paths::adapter::Adapter;

/// The rows of an Engram step, and the bytes of each.
const STEP: (usize, usize) = (48, 264);

/// The large READs of one call that measures bandwidth.
const LARGE_READS: usize = 16;

/// How many routes are probed concurrently. Probing an unreachable port takes two seconds.
const PROBES_AT_ONCE: usize = 32;

/// What one port of this host can do with a node.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct RdmaPortTest {
    /// The port, such as `mlx5_0,port=1`.
    pub port: String,
    /// The node's ports that this port reaches, the best first. The measurements use the first.
    pub reaches: Vec<String>,
    /// The speed of the slower of both links in Gbit/s; 0 if it is unknown.
    pub link_gbits: u32,
    /// Whether both devices can receive frames. Without that, only READs use RDMA.
    pub takes_frames: bool,
    /// The median time of one READ of 264 B, in microseconds.
    pub row_us: Option<f64>,
    /// The median time of 48 such READs, in microseconds.
    pub step_us: Option<f64>,
    /// The rate of READs of 64 KiB, in Gbit/s.
    pub gbits: Option<f64>,
    /// Why a figure is missing.
    pub fault: Option<String>,
    /// The traffic class that both ends send in.
    pub traffic_class: Option<u8>,
    /// The service level that both ends send with.
    pub service_level: Option<u8>,
    /// The features that were tried, if the measurements succeeded.
    pub features: Vec<RdmaFeatureTest>,
}

/// Tests every port of this host, also those that are down.
pub(crate) async fn test_ports(to: &Arc<QuicNode>) -> Result<Vec<RdmaPortTest>, NodeFault> {
    let ports = Ports::of(to).await?;
    let adapter = to.adapter().clone();
    let probe = |route: Route| async move {
        let probed = with_rail(to, &route, async |_| ()).await;
        (route, probed)
    };
    let probes = Vec::from_iter(ports.routes(to).await?.into_iter().map(probe));
    let probed: Vec<_> = futures::stream::iter(probes)
        .buffered(PROBES_AT_ONCE)
        .collect()
        .await;
    let check = |device: Device| (device.check_port(), device);
    let devices = in_device(move || {
        Ok(Vec::from_iter(
            adapter.devices()?.all().into_iter().map(check),
        ))
    });
    let mut tests = Vec::new();
    for (checked, device) in devices.await? {
        let own = || probed.iter().filter(|(route, _)| route.device == device);
        let working = Vec::from_iter(own().filter(|(_, probed)| probed.is_ok()).map(|own| &own.0));
        let mut test = RdmaPortTest {
            port: device.name().into(),
            reaches: working.iter().map(|route| route.names().1.into()).collect(),
            ..RdmaPortTest::default()
        };
        test.fault = match (checked, working.first(), own().next()) {
            (Err(why), ..) => Some(why.to_string()),
            (_, Some(route), _) => {
                test.link_gbits = route.gbits();
                test.takes_frames = route.takes_frames();
                let measured = with_rail(to, route, async |rail| {
                    test.traffic_class = rail.qos.traffic_class.or(Some(0));
                    test.service_level = rail.qos.service_level.or(Some(0));
                    measure(rail, &mut test).await
                })
                .await;
                if let Ok(Ok(())) = measured {
                    test.features = test_features(to, route).await;
                }
                measured.map_or_else(
                    |why| Some(reason(&why)),
                    |ended| ended.err().map(String::from),
                )
            }
            (.., Some((_, Err(why)))) => Some(reason(why)),
            _ => Some("no port of the node has its link layer and IP version".into()),
        };
        tests.push(test);
    }
    Ok(tests)
}

/// The message of a fault, without its advice to run this test.
pub(super) fn reason(fault: &NodeFault) -> String {
    match fault {
        NodeFault::NoPath { why, .. } => why.split(": `mneme doctor --rdma-test").take(1).collect(),
        other => other.to_string(),
    }
}

async fn with_rail<T>(
    to: &Arc<QuicNode>,
    route: &Route,
    work: impl AsyncFnOnce(&Rail<ReadPair>) -> T,
) -> Result<T, NodeFault> {
    let rail = Rail::open(to, Adapter::read_pairs, Purpose::Test, route.clone(), false).await;
    let rail = rail.map_err(|fault| fault.why)?;
    rail.window.ok_or_else(unexpected)?;
    let done = work(&rail).await;
    rail.close(to).await;
    Ok(done)
}

async fn measure(rail: &Rail<ReadPair>, test: &mut RdmaPortTest) -> Result<(), &'static str> {
    const LOST: &str = "READs are lost, although the first packet was acknowledged";
    const TOO_LARGE: &str = "small READs work and large ones are lost: a switch or an interface on \
                             the way has a smaller MTU than the ports";
    let us = |time: Duration| Some(time.as_secs_f64() * 1e6);
    test.row_us = us(median_time(rail, (1, STEP.1)).await.ok_or(LOST)?);
    test.step_us = us(median_time(rail, STEP).await.ok_or(LOST)?);
    let time = median_time(rail, (LARGE_READS, RDMA_TEST_BYTES))
        .await
        .ok_or(TOO_LARGE)?;
    test.gbits = Some((8 * LARGE_READS * RDMA_TEST_BYTES) as f64 / time.as_nanos() as f64);
    Ok(())
}

/// The median time of calls that each READ equally sized rows. `None` if a row does not arrive.
async fn median_time(
    rail: &Rail<ReadPair>,
    (count, row_bytes): (usize, usize),
) -> Option<Duration> {
    let window = rail.window?;
    let read = |position| Read {
        address: window.address,
        rkey: window.rkey,
        position,
    };
    let reads = Vec::from_iter((0..count as u32).map(read));
    let mut rows = vec![0; count * row_bytes];
    let mut times = Vec::new();
    let began = clock::now();
    while times.is_empty() || clock::since(began) < RDMA_TEST_TIME {
        let to = Destination {
            rows: &mut rows,
            head_bytes: 0,
            row_bytes,
            landing: None,
        };
        let chains = Vec::from_iter(rail.spread(&reads));
        let mut landed = 0;
        let posted = clock::now();
        Reader::read(&chains, to, soon(), |_, _, _| landed += 1).await;
        times.push((landed == count).then(|| clock::since(posted))?);
    }
    times.sort_unstable();
    Some(times[times.len() / 2])
}
