//! The `milonga` binary.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// The front ends spend a fifth of their processor time in the allocator of glibc.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_name_services();
    milonga::cli::main()
}

/// Makes glibc ignore `/etc/nsswitch.conf`. For a service there such as `myhostname`, `resolve` or
/// `systemd`, a static program would load the machine's library with a second glibc, and crash.
/// `files` and `dns` are part of glibc since 2.34.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code)]
fn use_built_in_name_services() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        /// Declared in `<nss.h>`.
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }

    // Without `HOME`, the home folder comes from `passwd`.
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: both strings end in a zero and live forever, and no other thread runs yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
