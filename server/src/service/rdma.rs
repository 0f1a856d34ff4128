//! Requests over RDMA, many at a time on one queue pair, and the requests about such pairs. The
//! certificate that opened a pair's session says who asks.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mneme_net::Certificate;
use mneme_net::rdma::IncomingFrame;
use mneme_proto::codec;
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::{RdmaRequest, RdmaResponse};
use mneme_proto::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::block_in_place;

use super::{Background, Caller, Service};
use crate::sharing::rdma::{DeviceWork, FrameThread, RdmaSharing};
use crate::tables::Table;

/// Has the calling thread dealt pairs from here on; the future serves their requests.
pub(super) fn serve<B: Background>(
    service: &Rc<Service<B>>,
    busy_poll: Duration,
) -> impl Future<Output = ()> {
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

async fn serve_request<B: Background>(
    service: Rc<Service<B>>,
    certificate: Arc<Certificate>,
    frame: IncomingFrame,
) {
    if frame.kind == FrameKind::Control {
        // Their answers hold tickets and keys.
        let refusal = Refusal::Mode {
            mode: "a control request over RDMA".into(),
            why: "it is not encrypted: send it over QUIC".into(),
        };
        return frame.answer(FrameKind::Refused, vec![codec::encode_bytes(&refusal)]);
    }
    let caller = Caller {
        certificate: &certificate,
        local: None,
    };
    let answer = service.answer(caller, frame.kind, frame.body.clone()).await;
    service.engine.metrics.by_rdma.inc();
    frame.answer(answer.kind, answer.body);
}

impl<B: Background> Service<B> {
    /// `table` is the one that the request names; the caller may read it.
    pub(super) async fn about_rdma(
        &self,
        caller: Caller<'_>,
        request: RdmaRequest,
        table: Option<Arc<Table>>,
    ) -> Result<RdmaResponse, Refusal> {
        let peer = Arc::new(caller.certificate.clone());
        match request {
            RdmaRequest::Renew { session } => {
                let (rdma, engine) = (self.sharing.rdma(), &self.engine);
                Ok(rdma.renew((&peer.principal, session), &engine.tables, &engine.lease))
            }
            RdmaRequest::Connect { pairs, .. } => {
                self.in_device(DeviceWork::Pairs, move |rdma| {
                    rdma.connect(peer, pairs, table.as_deref())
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
                    rdma.attach((&peer.principal, session), &table, generation, &shards)
                })
                .await
            }
            RdmaRequest::Close { session } => {
                self.in_device(DeviceWork::Pairs, move |rdma| {
                    Ok(rdma.close((&peer.principal, session)))
                })
                .await
            }
        }
    }

    /// Runs what blocks in the device in the background.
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
