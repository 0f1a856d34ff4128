//! Tests that need RDMA or CXL devices. Each runs in emulated guests: see `README.md` here.

mod cxl;
mod doctor;
#[allow(dead_code, reason = "soft-RoCE takes no dma-buf")]
#[path = "../suites/rdma/gpu.rs"]
mod gpu;
mod hosts;
mod rdma;
