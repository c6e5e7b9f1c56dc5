//! The causes that a diagnosis can list as candidates. The *subject* is the member being diagnosed, and an *observer*
//! is a member that had trouble reaching the subject.

/// A possible explanation of a symptom. Members cannot observe a cause directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The agent process exited or crashed, but its host is up.
    AgentStopped,
    /// The agent is reachable again, but no reconnect attempt has found it yet.
    #[cfg(feature = "cli")]
    RejoinPending,
    /// The agent process or its host was suspended.
    Suspended,
    /// The agent was hung or starved of CPU.
    Overloaded,
    /// The subject's host was down or suspended.
    HostDown,
    /// The observer is healthy, and the members that it could not reach were all down or suspended.
    PeersDown,
    /// The listed members have the wrong encryption key or label. An empty list implicates the remote agent instead.
    WrongKey(Vec<String>),
    /// The subject advertises an address at which it cannot be reached.
    WrongAdvertiseAddress,
    /// The subject's address now belongs to another node, cluster or service.
    AddressReused,
    /// Another host uses the subject's address at the same time.
    DuplicateAddress,
    /// The subject's host was disconnected from the network.
    LinkDown,
    /// The subject's network link goes down and comes back repeatedly.
    LinkFlapping,
    /// A network partition separated groups of members.
    Partition,
    /// The subject is healthy, and the network failed at these members, which observed the problem.
    ObserverNetwork(Vec<String>),
    /// A firewall actively rejects connections, which looks like a closed port.
    FirewallRejects,
    /// A firewall blocks inbound traffic to the subject's gossip port.
    InboundBlocked,
    /// UDP is blocked, but TCP works.
    UdpBlocked,
    /// TCP is blocked, but UDP works.
    TcpBlocked,
    /// Direct traffic between two members is lost, although both reach the rest of the cluster.
    BrokenPath,
    /// A path MTU black hole.
    LargePacketsDropped,
    /// Packets are lost at random.
    PacketLoss,
    /// Acks arrive after the probe timeout, because the host or the network path is slow.
    HighLatency,
}
