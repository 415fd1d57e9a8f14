//! The open files and the memory that the operating system allows this process.

use std::fs::read_to_string;
use std::path::Path;

use milonga_node::ProcessLimits;
use procfs::ProcessCGroups;
use procfs::process::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) fn read_limits() -> ProcessLimits {
    raise_descriptors();
    let descriptors = getrlimit(Resource::Nofile)
        .current
        .unwrap_or(u32::MAX.into());

    ProcessLimits {
        descriptors: descriptors as usize,
        memory_bytes: memory_bytes(),
    }
}

/// The memory of the host, or of the process's control group if that is less.
pub(crate) fn memory_bytes() -> usize {
    let system = rustix::system::sysinfo();
    let installed = (system.totalram as usize).saturating_mul(system.mem_unit as usize);
    let groups = Process::myself().and_then(|own| own.cgroups()).ok();
    let allowed = groups.and_then(|groups| cgroup_memory(Path::new("/sys/fs/cgroup"), &groups));
    installed.min(allowed.unwrap_or(usize::MAX))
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

/// The lowest limit of the process's control groups, of either version, and of those above them.
fn cgroup_memory(root: &Path, groups: &ProcessCGroups) -> Option<usize> {
    let files = groups.0.iter().flat_map(|group| {
        let is_version_1 = group.controllers.iter().any(|name| name == "memory");
        let (mount, file) = if is_version_1 {
            ("memory", "memory.limit_in_bytes")
        } else {
            ("", "memory.max")
        };
        let enclosing = Path::new(group.pathname.trim_start_matches('/')).ancestors();
        enclosing.map(move |path| root.join(mount).join(path).join(file))
    });
    let texts = files.flat_map(read_to_string);
    texts.filter_map(|text| text.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use procfs::FromRead;

    use super::*;

    /// The limit of a process with these `groups`, where the `files` have these contents.
    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<usize> {
        let root = tempfile::tempdir().unwrap();
        for (file, content) in files {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let groups = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
        cgroup_memory(root.path(), &groups)
    }

    /// A container sees its group as the root, and systemd may limit the slice above a service.
    #[test]
    fn the_lowest_limit_of_all_enclosing_groups_counts() {
        let files = [
            ("memory.max", "900\n"),
            ("slice/memory.max", "500\n"),
            ("slice/service/memory.max", "max\n"),
        ];

        assert_eq!(limit("0::/\n", &files), Some(900));
        assert_eq!(limit("1:cpu:/\n0::/slice/service\n", &files), Some(500));
        assert_eq!(limit("", &files), None);
    }

    /// Docker mounts a container's group as the root, though the process sees its whole path.
    #[test]
    fn a_limit_of_version_1_counts() {
        let files = [("memory/memory.limit_in_bytes", "700\n")];

        assert_eq!(limit("4:memory:/docker/1\n0::/\n", &files), Some(700));
    }
}
