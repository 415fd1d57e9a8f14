//! Tests of the binary and of whole clusters, in one program, since each program links all of
//! Milonga.

#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are no tests to the lint"
)]

mod admin;
mod advice;
mod archive;
mod backup;
mod certificates;
mod commands;
mod containers;
mod crash;
mod deployment;
mod devices;
mod documents;
mod embedded;
mod etcd;
mod failures;
mod file_systems;
mod full_disks;
mod hostile;
mod idempotency;
mod illness;
mod kafka;
mod keyspaces;
mod leases;
mod listeners;
mod log_api;
mod login_requirement;
mod machines;
mod majority;
mod metrics;
mod mirror;
mod mistakes;
mod moved;
mod network;
mod observers;
mod old_directories;
mod outages;
mod own_object;
mod pipes;
mod quotas;
mod readiness;
mod regions;
mod releases;
mod retention;
#[path = "../../objects/examples/cinema/seats.rs"]
mod seats;
mod secrets;
mod signals;
mod stale_clients;
mod steps;
mod store;
mod support;
mod threats;
mod topics;
mod trust;
mod upgrade;
mod users;
mod verify;
mod watching;
mod write_modes;
