//! Timing profiles: named presets that adapt the protocol's timing to a kind of network.
//!
//! A profile only supplies defaults. An option that is set explicitly overrides the profile, regardless of the order
//! of the files.

use std::fmt;
use std::str::FromStr;

use crate::gossip::Timing;

/// A preset for the timing options.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

/// The error of parsing a [`Profile`]. Holds the rejected name.
#[derive(Debug, thiserror::Error)]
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

    /// The profile's probe, gossip and push/pull settings, before any individual option overrides them.
    pub const fn timing(self) -> Timing {
        match self {
            Self::Lan => Timing::LAN,
            Self::Wan => Timing::WAN,
            Self::Local => Timing::LOCAL,
            Self::Metered => Timing::METERED,
            Self::Fast => Timing::FAST,
        }
    }

    /// Returns the defaults that this profile changes in addition to [`Timing`], as pairs of option name and value.
    pub(super) const fn option_overrides(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Lan | Self::Wan | Self::Local => &[],
            // A network coordinate more than doubles the size of a probe's ack, and the coordinates would take hours
            // to converge at this probe rate.
            Self::Metered => &[("disable_coordinates", "true")],
            // Coalescing member events would delay the report of a failure by at least a second.
            Self::Fast => &[("coalesce_period", "0s")],
        }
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
        f.write_str(self.name())
    }
}
