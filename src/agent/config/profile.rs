//! Timing profiles: named presets for the timing options.
//!
//! A profile only supplies defaults. An option that is set in a file overrides the profile, whichever comes first.

use std::fmt;
use std::str::FromStr;

use crate::gossip::Timing;

/// A preset for the timing options.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Profile {
    /// A local network.
    #[default]
    Lan,
    /// The internet.
    Wan,
    /// A single host.
    Local,
    /// Links that are billed by volume.
    Metered,
    /// Failure detection within a second on a local network.
    Fast,
}

/// An unknown profile name.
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

    /// The protocol timing of this profile.
    pub const fn timing(self) -> Timing {
        match self {
            Self::Lan => Timing::LAN,
            Self::Wan => Timing::WAN,
            Self::Local => Timing::LOCAL,
            Self::Metered => Timing::METERED,
            Self::Fast => Timing::FAST,
        }
    }

    /// The options outside of [`Timing`] that this profile presets, with their values.
    pub(super) const fn other_presets(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Lan | Self::Wan | Self::Local => &[],
            // A coordinate more than doubles the size of an ack, and would take hours to converge at this probe rate.
            Self::Metered => &[("disable_coordinates", "true")],
            // Coalescing alone would delay a failure by a second.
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
