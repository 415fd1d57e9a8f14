//! The division of the open files and the memory of a process among its roles. Pure.
//!
//! - NODE-1 Clients at the port of a front end take no descriptor that the log units need, and
//!   neither the descriptors nor the memory for messages of another port.

/// Descriptors that no client gets. Without one, certificates could not be reloaded (TLS-5).
const DESCRIPTORS_RESERVED: usize = 64;
/// The messages at all ports get this fraction of the memory. Each has several copies on its way.
const MESSAGES_DIVISOR: usize = 8;
/// A port has room for a few of the largest messages in any case.
const MESSAGE_BYTES_MIN: usize = 64 << 20;
/// More would only wait longer for the log.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// The resources that the operating system allows a process.
#[derive(Clone, Copy, Debug)]
pub struct ProcessLimits {
    /// Open files and sockets.
    pub descriptors: usize,
    /// The memory of its machine or its container.
    pub memory_bytes: usize,
}

/// The share of one front end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FrontendBudget {
    /// Connections of clients, including those in a TLS handshake.
    pub descriptors: usize,
    /// Large messages in flight: the requests of etcd, HTTP and Kafka, the responses of Kafka and
    /// of the console.
    pub message_bytes: usize,
}

impl ProcessLimits {
    /// The limits of a simulated process.
    pub const UNLIMITED: Self = Self {
        descriptors: usize::MAX,
        memory_bytes: usize::MAX,
    };

    /// The budget of the only front end of a process without servers.
    pub fn budget_alone(self) -> FrontendBudget {
        let descriptors = self.descriptors.saturating_sub(DESCRIPTORS_RESERVED);
        FrontendBudget {
            descriptors: descriptors.max(self.descriptors / 4),
            message_bytes: self.message_bytes(1),
        }
    }

    /// The budget of each of so many `front_ends` in a process with servers. Those keep half of the
    /// descriptors, since a log unit has all its files open.
    pub fn budget_beside_servers(self, front_ends: usize) -> FrontendBudget {
        let ports = front_ends.max(1);
        FrontendBudget {
            descriptors: self.budget_alone().descriptors / 2 / ports,
            message_bytes: self.message_bytes(ports),
        }
    }

    fn message_bytes(self, ports: usize) -> usize {
        (self.memory_bytes / MESSAGES_DIVISOR / ports).clamp(MESSAGE_BYTES_MIN, MESSAGE_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// NODE-1: each port used to take 256 MiB, whatever else the process had to hold.
    #[test]
    fn the_ports_of_a_small_process_divide_its_files_and_its_memory() {
        let limits = ProcessLimits {
            descriptors: 1_024,
            memory_bytes: 2 << 30,
        };
        let shown = |budget: FrontendBudget| (budget.descriptors, budget.message_bytes >> 20);

        assert_eq!(shown(limits.budget_alone()), (960, 256));
        assert_eq!(shown(limits.budget_beside_servers(2)), (240, 128));
        assert_eq!(shown(limits.budget_beside_servers(8)), (60, 64));
        assert_eq!(shown(ProcessLimits::UNLIMITED.budget_alone()).1, 256);
    }
}
