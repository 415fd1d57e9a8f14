//! The open files and the memory that the operating system allows this process.

use std::fs::read_to_string;
use std::path::Path;

use milonga_node::ProcessLimits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) fn read_limits() -> ProcessLimits {
    raise_descriptors();
    let descriptors = getrlimit(Resource::Nofile)
        .current
        .unwrap_or(u32::MAX.into());

    let system = rustix::system::sysinfo();
    let installed = (system.totalram as usize).saturating_mul(system.mem_unit as usize);
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let allowed = cgroup_memory(Path::new("/sys/fs/cgroup"), &groups);

    ProcessLimits {
        descriptors: descriptors as usize,
        memory_bytes: installed.min(allowed.unwrap_or(usize::MAX)),
    }
}

/// Raises the limit of open files to its maximum. The low default exists for programs that use
/// `select`.
pub(crate) fn raise_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

/// The lowest limit of the process's control group (version 2) and of those above it.
fn cgroup_memory(root: &Path, groups: &str) -> Option<usize> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let limit_of = |group| {
        read_to_string(root.join(group).join("memory.max"))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    Path::new(own).ancestors().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A container sees its group as the root, and systemd may limit the slice above a service.
    #[test]
    fn the_lowest_limit_of_all_enclosing_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        for (group, limit) in [
            ("", "900\n"),
            ("slice", "500\n"),
            ("slice/service", "max\n"),
        ] {
            let folder = root.path().join(group);
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join("memory.max"), limit).unwrap();
        }

        assert_eq!(cgroup_memory(root.path(), "0::/\n"), Some(900));
        assert_eq!(
            cgroup_memory(root.path(), "1:cpu:/\n0::/slice/service\n"),
            Some(500)
        );
        assert_eq!(cgroup_memory(root.path(), ""), None);
    }
}
