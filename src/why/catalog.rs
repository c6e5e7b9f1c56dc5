//! The symptoms and causes that a diagnosis can report.
//!
//! Each row has the stable identifier for JSON output (listed in `docs/operating.md`), a lowercase clause, and optional
//! advice that is printed after the word "Check". "The node" is the member being diagnosed, `{program}` stands for the
//! name of the binary, and `{members}` stands for the members that the finding names.

/// Defines an enum, and accessors for the columns of its rows.
macro_rules! catalog {
    ($(#[$doc:meta])* $name:ident {
        $($(#[$cfg:meta])? $variant:ident = $id:literal, $text:literal $(, check $advice:literal)?;)*
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum $name { $($(#[$cfg])? $variant),* }

        impl $name {
            /// The clause that describes this row to the user.
            pub(super) const fn text(self) -> &'static str {
                match self { $($(#[$cfg])? Self::$variant => $text),* }
            }

            /// The identifier in JSON output. Several rows may share one.
            #[cfg(feature = "cli")]
            pub(crate) const fn id(self) -> &'static str {
                match self { $(Self::$variant => $id),* }
            }

            /// What the operator should check next.
            #[cfg(feature = "cli")]
            pub(crate) fn advice(self) -> Option<&'static str> {
                let advice = match self { $(Self::$variant => concat!($($advice)?)),* };
                (!advice.is_empty()).then_some(advice)
            }
        }
    };
}

catalog! {
    /// Something that members observed directly. A symptom that has candidate causes needs no advice of its own.
    Symptom {
        Left = "left", "the node left gracefully: its agent was told to leave or shut down",
            check "the agent's log, the service manager and the shell history on that host";
        Removed = "removed", "the node was removed with force-leave",
            check "whether the removal was intended; if not, restart the agent";
        AddressChanged = "address-changed", "the node's address changed";
        NameConflict = "name-conflict", "two agents are using this node name",
            check "that each agent has a unique name (-node)";
        AddressInUse = "address-reused", "packets sent to the node's address arrive at the member {members}";
        Restarted = "agent-stopped", "the agent restarted",
            check "the agent's log, and the system log for an out-of-memory kill";
        Rebooted = "host-rebooted", "the host rebooted",
            check "who rebooted the host (`last -x`), its power supply, and the system log from before the reboot";
        Stalled = "stalled", "the agent stalled";
        PeersStalled = "peers-stalled", "other members ({members}) stalled";
        NoPeers = "no-peers", "the node does not know any other members",
            check "that -join or -retry-join points to a running member, and that both use the same encryption key";
        Isolated = "isolated", "no member has responded to {members}";
        PeersFailing = "faulty-observer",
            "no other responding member had trouble reaching the node, but {members} had trouble reaching most members";
        KeyMismatch = "key-mismatch", "traffic was rejected because the encryption keys or gossip labels differ";
        Rejected = "agent-rejects-peers", "the node's agent is rejecting other members",
            check "the agent's gossip_allowed_cidrs and its log";
        OneWay = "inbound-blocked", "the node is running and sends packets";
        ConnectionRefused = "agent-stopped", "the host was up but refused connections";
        ForeignListener = "foreign-service", "something accepts connections at the node's address, but does not respond as the node";
        Unresponsive = "agent-unresponsive", "the host accepted connections, but the agent did not respond";
        Unreachable = "unreachable", "the node was unreachable over both UDP and TCP";
        Degraded = "degraded", "connectivity from {members} to the node was degraded";
        Unconfirmed = "unconfirmed", "the cause is unknown",
            check "the log of the member that reported the problem";
    }
}

catalog! {
    /// A possible explanation of a symptom. Members cannot observe a cause directly.
    Cause {
        AgentStopped = "agent-stopped", "the agent stopped or crashed",
            check "the end of the agent's log, and the system log for an out-of-memory kill";
        #[cfg(feature = "cli")]
        RejoinPending = "rejoin-pending", "the agent is back and has not rejoined yet",
            check "its log, or run `{program} join` with its address";
        Suspended = "suspended", "the process or its host was suspended",
            check "whether the process was stopped, or its virtual machine was paused, snapshotted or migrated";
        Overloaded = "overloaded", "the agent was hung or starved of CPU",
            check "the host's load, memory and disks";
        HostDown = "host-down", "the host was down or suspended",
            check "the host's power and console";
        PeersDown = "peers-down", "the other members were all down or suspended at the same time",
            check "what their hosts share, such as power or a hypervisor";
        WrongLocalKey = "local-key", "the encryption key or label is wrong locally, on {members}",
            check "encrypt_key, keyring_file and gossip_label there; `{program} keys -list` on a healthy member shows the cluster's keys";
        WrongRemoteKey = "remote-key", "the remote agent has the wrong encryption key or label",
            check "encrypt_key, keyring_file and gossip_label there; `{program} keys -list` on a healthy member shows the cluster's keys";
        WrongAdvertiseAddress = "address-mismatch", "the node advertises the wrong address",
            check "for NAT, and that -advertise matches the address that other nodes see";
        AddressReused = "address-reused", "the address or port now belongs to another node, cluster or service",
            check "which host has the address, and which process listens on the port";
        DuplicateAddress = "address-conflict", "another host is using the same address",
            check "that each host has a unique address";
        LinkDown = "link-down", "the host was cut off from the network",
            check "its cable, link and address, and any firewalls along the path";
        LinkFlapping = "link-flapping", "the host's network link keeps going down and coming back",
            check "the cable, the switch port and the kernel log for link changes";
        Partition = "partition", "the network was partitioned",
            check "the switches, routes and firewalls between the groups of hosts";
        ObserverNetwork = "observer-network", "the network was down or unreliable at {members}",
            check "the network link, firewall and load there";
        FirewallRejects = "connections-refused", "a firewall is rejecting connections",
            check "the host's firewall for a reject rule";
        InboundBlocked = "inbound-blocked", "a firewall blocks inbound traffic to the node's gossip port",
            check "that the host's firewall allows inbound UDP and TCP on that port";
        UdpBlocked = "udp-blocked", "UDP is blocked",
            check "that firewalls and security groups at both ends allow UDP on the gossip port";
        TcpBlocked = "tcp-blocked", "TCP is blocked",
            check "that firewalls and security groups at both ends allow TCP on the gossip port";
        BrokenPath = "broken-path", "the direct path between these hosts is blocked",
            check "firewalls and routes between these hosts, in both directions";
        LargePacketsDropped = "large-packets-dropped", "large packets are dropped along the path",
            check "the MTU of tunnels and interfaces, and for firewalls that drop fragments or ICMP";
        PacketLoss = "packet-loss", "there is random packet loss",
            check "for congestion, weak wireless links and interface errors";
        HighLatency = "high-latency", "the host or the network path is slow",
            check "the host's load and the network latency";
    }
}
