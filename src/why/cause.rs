//! The causes that a diagnosis can list as candidates.

/// A possible explanation of a symptom. Members cannot observe a cause directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    AgentStopped,
    /// The agent is reachable again, but no reconnect attempt has found it yet.
    #[cfg(feature = "cli")]
    RejoinPending,
    Suspended,
    Overloaded,
    HostDown,
    /// The observer is healthy, and the members that it could not reach were all down or suspended.
    PeersDown,
    /// These members have the wrong encryption key or label, or the remote agent has if the list is empty.
    WrongKey(Vec<String>),
    WrongAdvertiseAddress,
    AddressReused,
    DuplicateAddress,
    LinkDown,
    LinkFlapping,
    Partition,
    /// The subject is healthy, and the network failed at these members, which observed the problem.
    ObserverNetwork(Vec<String>),
    FirewallRejects,
    InboundBlocked,
    UdpBlocked,
    TcpBlocked,
    /// Direct traffic between two members is lost, although both reach the rest of the cluster.
    BrokenPath,
    /// A path MTU black hole.
    LargePacketsDropped,
    PacketLoss,
    HighLatency,
}
