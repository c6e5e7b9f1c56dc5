//! Combines the deadlines of several components.

/// The earliest of the deadlines or timeouts that are set.
///
/// Every event loop iteration calls this in each layer. The plain loop compiles to a fraction of
/// the instructions of `flatten().min()`.
#[inline(always)]
pub(crate) fn earliest<T: Ord + Copy, const N: usize>(deadlines: [Option<T>; N]) -> Option<T> {
    let mut earliest = None;
    for &deadline in &deadlines {
        if let Some(deadline) = deadline
            && earliest.is_none_or(|earliest| deadline < earliest)
        {
            earliest = Some(deadline);
        }
    }
    earliest
}
