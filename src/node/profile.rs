//! Timing profiles: named presets that adapt the protocol's timing to a kind of network.
//!
//! A profile only supplies defaults. A setting that is made explicitly overrides the profile, in
//! either order.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::cluster::gossip::Timing;

/// A preset for the intervals and timeouts of the protocol. Use the same profile on all members.
///
/// It is displayed, parsed and serialized as its name in lowercase, such as `lan`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Profile {
    /// For a local network. This is the default.
    #[default]
    Lan,
    /// For nodes that communicate over the internet.
    Wan,
    /// For nodes that all run on one host.
    Local,
    /// For links that are billed by volume. Minimizes idle traffic.
    Metered,
    /// For a local network on which failures must be detected within a second.
    Fast,
}

/// The error of parsing a [`Profile`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of lan, wan, local, metered, fast, got {0:?}")]
pub struct UnknownProfile(String);

impl Profile {
    const ALL: [Self; 5] = [Self::Lan, Self::Wan, Self::Local, Self::Metered, Self::Fast];

    const fn name(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
            Self::Local => "local",
            Self::Metered => "metered",
            Self::Fast => "fast",
        }
    }

    /// The profile's probe, gossip and push/pull settings, before any individual option overrides
    /// them.
    pub(crate) const fn timing(self) -> Timing {
        match self {
            Self::Lan => Timing::LAN,
            Self::Wan => Timing::WAN,
            Self::Local => Timing::LOCAL,
            Self::Metered => Timing::METERED,
            Self::Fast => Timing::FAST,
        }
    }

    /// Whether nodes compute network coordinates by default. A coordinate more than doubles the
    /// size of a probe's ack, and the coordinates would take hours to converge at the probe rate of
    /// `Metered`.
    pub(crate) const fn enables_coordinates(self) -> bool {
        !matches!(self, Self::Metered)
    }
}

impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(name: &str) -> Result<Self, UnknownProfile> {
        let profile = Self::ALL.into_iter().find(|profile| profile.name() == name);
        profile.ok_or_else(|| UnknownProfile(name.to_owned()))
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
