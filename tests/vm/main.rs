//! Tests that need RDMA or CXL devices. Each runs in emulated guests: see `README.md` here.

mod cxl;
mod doctor;
mod hosts;
mod rdma;
