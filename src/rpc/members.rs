//! Streaming responses to `members` and `members-filtered`.

use super::Rpc;
use crate::cluster::Cluster;
use crate::model::Member;
use crate::sessions::filter::{FilterError, MemberFilter};
use crate::sessions::lists::write_members;
use crate::sessions::{Connections, RequestId, Sessions};
use crate::wire::encode::{push_error_header, push_header, push_member};
use crate::wire::rpc::MembersFilteredRequest;

/// `{"Members": []}`, the response body for a rejected `members-filtered` request.
const NO_MEMBERS: &[u8] = b"\x81\xa7Members\x90";

impl Rpc {
    /// Lists all members, or the members that match `request`. `asked` is the encoded request, which serves as the cache key.
    pub(super) fn list_members<C: Cluster>(
        sessions: &mut Sessions,
        cluster: &C,
        asker: RequestId,
        asked: &[u8],
        request: Option<&MembersFilteredRequest<'_>>,
    ) {
        match request.map(MemberFilter::compile).transpose() {
            Ok(filter) => {
                sessions.begin_list(cluster, asker, asked, filter);
                Self::send_list(sessions, cluster, asker);
            }
            Err(error) => refuse(&mut sessions.connections, asker, &error),
        }
    }

    /// Sends as many parts of a client's list as are currently available.
    pub(crate) fn send_list(sessions: &mut Sessions, cluster: &dyn Cluster, asker: RequestId) {
        while let Some(part) = sessions.next_part(cluster, asker.session, write) {
            let connections = &mut sessions.connections;
            match part {
                Ok(part) => {
                    if part.is_first {
                        connections.append(asker.session, |out| push_header(out, asker.seq));
                    }
                    connections.append_part(asker.session, &part.bytes);
                }
                Err(error) => refuse(connections, asker, &error),
            }
        }
    }
}

/// Encodes one part of the response body.
pub(crate) fn write(members: &[Member], from: usize, out: &mut Vec<u8>) -> usize {
    if from == 0 {
        out.extend_from_slice(b"\x81\xa7Members");
        // Writing to a `Vec` cannot fail.
        let _ = rmp::encode::write_array_len(out, members.len() as u32);
    }
    write_members(members, from, out, |_, member, out| {
        push_member(out, member)
    })
}

fn refuse(connections: &mut Connections, to: RequestId, error: &FilterError) {
    connections.append(to.session, |out| {
        push_error_header(out, to.seq, &error.to_string());
        out.extend_from_slice(NO_MEMBERS);
    });
}
