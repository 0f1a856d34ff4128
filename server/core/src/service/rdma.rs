//! Serves requests over RDMA, many at a time on one queue pair, and the control requests that
//! manage such pairs. The certificate that opened a pair's session identifies the caller.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mneme_host::blocking::block_in_place;
use mneme_net::Certificate;
use mneme_net::rdma::IncomingFrame;
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::{ECHO, RdmaRequest, RdmaResponse};
use mneme_proto::refusal::Refusal;
use mneme_proto::traffic::TrafficPath;
use tokio::runtime::Handle;
use tokio::sync::mpsc::unbounded_channel;

use super::{Arrival, Caller, Service, unencrypted_control};
use crate::sharing::rdma::{DeviceWork, FrameThread, RdmaSharing, Wanted};
use crate::tables::Table;

/// Registers the calling thread to receive queue pairs. The returned future serves their requests.
pub(super) fn serve(service: &Rc<Service>, busy_poll: Duration) -> impl Future<Output = ()> {
    let (requests, mut arrived) = unbounded_channel();
    service.sharing.rdma().add_thread(FrameThread {
        runtime: Handle::current(),
        busy_poll,
        requests,
    });
    async move {
        while let Some((certificate, frame)) = arrived.recv().await {
            tokio::task::spawn_local(serve_request(Rc::clone(service), certificate, frame));
        }
    }
}

async fn serve_request(service: Rc<Service>, certificate: Arc<Certificate>, frame: IncomingFrame) {
    if frame.kind == FrameKind::Control && frame.body.starts_with(ECHO) {
        let body = frame.body.clone();
        return frame.answer(FrameKind::Control, vec![body]);
    } else if frame.kind == FrameKind::Control {
        let refusal = unencrypted_control("RDMA");
        return frame.answer(FrameKind::Refused, vec![refusal.to_bytes()]);
    }
    let caller = Caller {
        certificate: &certificate,
        local: None,
        arrival: Arrival::by(TrafficPath::Rdma, frame.time_left, Duration::ZERO),
        declined: None,
    };
    let answering = service.answer(caller, frame.kind, frame.body.clone(), OnceCell::new());
    let answer = answering.await.map(|(answer, scheduler)| {
        scheduler.inspect(|scheduler| scheduler.charge(answer.bytes()));
        answer
    });
    service.engine.metrics.by_rdma.inc();
    match answer {
        Some(answer) => frame.answer(answer.kind, answer.body),
        None => frame.abandon(),
    }
}

impl Service {
    /// Handles an RDMA control request. `table` is the table that it names, for which the caller's
    /// read access has been checked.
    pub(super) async fn answer_rdma(
        &self,
        caller: Caller<'_>,
        request: RdmaRequest,
        table: Option<Arc<Table>>,
    ) -> Result<RdmaResponse, Refusal> {
        let peer = Arc::new(caller.certificate.clone());
        match request {
            RdmaRequest::Renew { session } => {
                let rdma = self.sharing.rdma();
                let engine = &self.engine;
                Ok(rdma.renew((&peer.qualified(), session), &engine.tables, &engine.lease))
            }
            RdmaRequest::Ports => {
                self.in_device(DeviceWork::Pairs, |rdma| Ok(rdma.offers()))
                    .await
            }
            RdmaRequest::Connect { .. } => Err(Refusal::malformed("the request names no port")),
            RdmaRequest::Open {
                port,
                pairs,
                needed,
                purpose,
            } => {
                let wanted = Wanted {
                    port,
                    pairs,
                    needed: needed.into(),
                    purpose,
                };
                let engine = Arc::clone(&self.engine);
                self.in_device(DeviceWork::Pairs, move |rdma| {
                    rdma.connect(peer, wanted, &engine.tables)
                })
                .await
            }
            RdmaRequest::Attach {
                session,
                generation,
                shards,
                ..
            } => {
                let table = table.expect("it names a table");
                self.in_device(DeviceWork::Pinning, move |rdma| {
                    rdma.attach((&peer.qualified(), session), &table, generation, &shards)
                })
                .await
            }
            RdmaRequest::Close { session } => {
                let close = move |rdma: &RdmaSharing| Ok(rdma.close((&peer.qualified(), session)));
                self.in_device(DeviceWork::Pairs, close).await
            }
        }
    }

    /// Runs a blocking device operation on the background runtime.
    async fn in_device(
        &self,
        kind: DeviceWork,
        work: impl FnOnce(&RdmaSharing) -> Result<RdmaResponse, Refusal> + Send + 'static,
    ) -> Result<RdmaResponse, Refusal> {
        let sharing = Arc::clone(&self.sharing);
        self.in_background(async move {
            let _turn = sharing.rdma().turn(kind).await;
            block_in_place(|| work(sharing.rdma()))
        })
        .await
    }
}
