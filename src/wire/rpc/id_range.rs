//! The IDs with which clients answer queries and requests.
//!
//! Some clients that were written for Serf cannot decode an ID of more than 31 bits, or return it
//! as a float. The server therefore counts in 64 bits, but sends only the low part of a number, and
//! restores the rest from the newest number, as QUIC does with packet numbers.
//!
//! Invariant: the ranges are disjoint, so the answer to a query never reaches a request.

/// IDs that are assigned in a cycle.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdRange {
    first: u64,
    len: u64,
}

/// The IDs of the queries that one client receives. As in Serf, they start at 1.
pub(crate) const QUERY_IDS: IdRange = IdRange {
    first: 1,
    len: (1 << 30) - 1,
};

/// The IDs of requests for clients that are not extended.
pub(crate) const PLAIN_REQUEST_IDS: IdRange = IdRange {
    first: 1 << 30,
    len: 1 << 30,
};

impl IdRange {
    pub(crate) const fn contains(self, id: u64) -> bool {
        self.first <= id && id < self.first + self.len
    }

    pub(crate) const fn id_of(self, number: u64) -> u64 {
        self.first + number % self.len
    }

    /// Returns the highest number up to `newest_number` that has this ID, if there is one.
    pub(crate) const fn number_of(self, id: u64, newest_number: u64) -> Option<u64> {
        if !self.contains(id) {
            return None;
        }
        let age = (self.id_of(newest_number) + self.len - id) % self.len;
        newest_number.checked_sub(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_stay_disjoint_and_within_31_bits_when_they_wrap_around() {
        for (range, other_range) in [
            (QUERY_IDS, PLAIN_REQUEST_IDS),
            (PLAIN_REQUEST_IDS, QUERY_IDS),
        ] {
            for cycle in [1, 2, 1 << 20] {
                let newest_number = cycle * range.len + 3;
                for number in newest_number - 6..=newest_number {
                    let id = range.id_of(number);
                    assert!(0 < id && id < 1 << 31, "{id}");
                    assert_eq!(range.number_of(id, newest_number), Some(number));
                    assert_eq!(other_range.number_of(id, newest_number), None);
                }
            }
        }
    }

    #[test]
    fn id_that_was_never_assigned_has_no_number() {
        for id in [0, QUERY_IDS.id_of(6), u64::MAX] {
            assert_eq!(QUERY_IDS.number_of(id, 5), None);
        }
    }
}
