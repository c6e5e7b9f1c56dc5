/// Applies a payload such as `42 on`, unless a later version has arrived already.
fn keep_latest(latest: &mut (u64, String), payload: &str) {
    if let Some((version, value)) = payload.split_once(' ')
        && let Ok(version) = version.parse()
        && version > latest.0
    {
        *latest = (version, value.to_owned());
    }
}
