//! Grants from end to end: principals with certificates of their own at a cluster of processes
//! (I-13).

mod access;
mod bodies;
mod commands;
mod names;
mod quotas;
mod requests;
mod samples;
mod tenants;
