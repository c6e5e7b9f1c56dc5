//! Model-based tests that compare outboxes, which reference shared records, with a model that copies every record for each
//! client.

use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::sessions::connections::counted::Counted;
use crate::sessions::connections::records::Stamp;
use crate::sessions::connections::spares::SPARE_BYTES_MAX;
use crate::wire::encode::{push_header, push_uint};

const CLIENTS: usize = 4;

/// An operation on the outboxes.
#[derive(Debug, Clone)]
enum Step {
    Respond {
        client: usize,
        bytes: usize,
    },
    /// Sends a shared response part to the selected clients.
    TimeSlice {
        to: [bool; CLIENTS],
        bytes: usize,
    },
    /// Marks the client's latest response as complete or incomplete.
    Complete {
        client: usize,
        is_complete: bool,
    },
    /// Publishes a record to the selected clients, each with its own `Seq`.
    Publish {
        body: usize,
        is_query: bool,
        to: [Option<u64>; CLIENTS],
    },
    /// Publishes a batch of records, of which each client can accept a limited number.
    Burst {
        bodies: Vec<usize>,
        to: [Option<u64>; CLIENTS],
        room: [usize; CLIENTS],
    },
    /// The socket accepts some of the pending bytes.
    Take {
        client: usize,
        share: Index,
    },
    /// The oldest records are dropped.
    Evict(Index),
    /// A client disconnects and another one connects.
    Replace {
        client: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    // Most clients subscribe with the same Seq.
    let seq = || prop_oneof![4 => Just(Some(1)), 1 => Just(Some(300)), 1 => Just(None), 1 => any::<u64>().prop_map(Some)];
    let size = || prop_oneof![20 => 1..600usize, 1 => 60_000..70_000usize];
    prop_oneof![
        2 => (0..CLIENTS, prop_oneof![9 => 0..400usize, 1 => 0..200_000usize])
            .prop_map(|(client, bytes)| Step::Respond { client, bytes }),
        2 => (any::<[bool; CLIENTS]>(), size()).prop_map(|(to, bytes)| Step::TimeSlice { to, bytes }),
        2 => (0..CLIENTS, any::<bool>()).prop_map(|(client, is_complete)| Step::Complete { client, is_complete }),
        6 => (size(), any::<bool>(), [seq(), seq(), seq(), seq()])
            .prop_map(|(body, is_query, to)| Step::Publish { body, is_query, to }),
        3 => (proptest::collection::vec(size(), 1..6), [seq(), seq(), seq(), seq()], [0..9usize, 0..9, 0..9, 0..9])
            .prop_map(|(bodies, to, room)| Step::Burst { bodies, to, room }),
        3 => (0..CLIENTS, any::<Index>()).prop_map(|(client, share)| Step::Take { client, share }),
        1 => any::<Index>().prop_map(Step::Evict),
        1 => (0..CLIENTS).prop_map(|client| Step::Replace { client }),
    ]
}

/// A response or a copy of a record in the model.
#[derive(Debug)]
struct Piece {
    record: Option<(u64, u64)>,
    bytes: VecDeque<u8>,
    is_begun: bool,
}

#[derive(Debug, Default)]
struct Client {
    outbox: Outbox,
    copies: VecDeque<Piece>,
    /// Number of copies queued before the gap of an incomplete response.
    gap: Option<usize>,
    queries: u64,
}

impl Client {
    fn copied_bytes(&self, pieces: usize) -> usize {
        let copies = self.copies.iter().take(pieces);
        copies.map(|piece| piece.bytes.len()).sum()
    }

    fn wait(&mut self, record: Option<(u64, u64)>, bytes: Vec<u8>) {
        if bytes.is_empty() {
            return;
        }
        let piece = Piece {
            record,
            bytes: bytes.into(),
            is_begun: false,
        };
        match &mut self.gap {
            Some(gap) if record.is_none() => {
                self.copies.insert(*gap, piece);
                *gap += 1;
            }
            _ => self.copies.push_back(piece),
        }
    }

    /// Consumes `count` bytes from the model and returns them.
    fn take_copies(&mut self, mut count: usize) -> Vec<u8> {
        let mut taken = Vec::new();
        while count > 0
            && let Some(piece) = self.copies.front_mut()
        {
            let some = count.min(piece.bytes.len());
            taken.extend(piece.bytes.drain(..some));
            piece.is_begun = true;
            count -= some;
            if piece.bytes.is_empty() {
                self.copies.pop_front();
                self.gap = self.gap.map(|gap| gap - 1);
            }
        }
        taken
    }
}

#[derive(Default)]
struct World {
    shared: Shared,
    gathered: GatherBuffer,
    clients: [Client; CLIENTS],
    next_byte: u8,
    published: u64,
}

impl World {
    fn bytes(&mut self, count: usize) -> Vec<u8> {
        let bytes = (0..count).map(|at| self.next_byte.wrapping_add(at as u8));
        let bytes = bytes.collect();
        self.next_byte = self.next_byte.wrapping_add(13);
        bytes
    }

    fn carry_out(&mut self, step: Step) {
        match step {
            Step::Respond { client, bytes } => {
                let bytes = self.bytes(bytes);
                let client = &mut self.clients[client];
                client
                    .outbox
                    .append(&mut self.shared, |out| out.extend_from_slice(&bytes));
                client.wait(None, bytes);
            }
            Step::TimeSlice { to, bytes } => {
                let bytes = self.bytes(bytes);
                let part = Counted::new(bytes.clone(), 0, &self.shared.parts);
                let clients = self.clients.iter_mut().zip(to);
                for (client, _) in clients.filter(|(_, gets)| *gets) {
                    client.outbox.append_part(&mut self.shared, &part);
                    client.wait(None, bytes.clone());
                }
            }
            Step::Complete {
                client,
                is_complete,
            } => {
                let client = &mut self.clients[client];
                client.outbox.set_incomplete(&mut self.shared, !is_complete);
                client.gap = match client.gap {
                    _ if is_complete => None,
                    None => Some(client.copies.len()),
                    gap => gap,
                };
            }
            Step::Publish { body, is_query, to } => {
                self.publish(&[body], is_query, to, [1; CLIENTS]);
            }
            Step::Burst { bodies, to, room } => self.publish(&bodies, false, to, room),
            Step::Take { client, share } => self.take(client, |pending| 1 + share.index(pending)),
            Step::Evict(share) => {
                let kept = share.index(self.published as usize + 1) as u64;
                for client in &mut self.clients {
                    let mut lost = Vec::new();
                    let is_lost = |piece: &Piece| {
                        piece
                            .record
                            .filter(|(number, _)| *number < kept && !piece.is_begun)
                    };
                    let expected = client.copies.iter().filter_map(is_lost);
                    let expected: Vec<u64> = expected.map(|(_, seq)| seq).collect();
                    if let Some(gap) = &mut client.gap {
                        let before = client.copies.iter().take(*gap);
                        *gap -= before.filter(|piece| is_lost(piece).is_some()).count();
                    }
                    client.copies.retain(|piece| is_lost(piece).is_none());
                    let shared = &mut self.shared;
                    client.outbox.forget_before(shared, kept, |seq, count| {
                        lost.extend((0..count).map(|_| seq));
                    });
                    assert_eq!(lost, expected);
                }
            }
            Step::Replace { client } => {
                let client = &mut self.clients[client];
                client.outbox.clear(&mut self.shared);
                *client = Client::default();
            }
        }
    }

    /// Simulates a write in which the socket accepts the number of bytes that `some` returns.
    fn take(&mut self, client: usize, some: impl FnOnce(usize) -> usize) {
        let client = &mut self.clients[client];
        let pending = client.outbox.pending(&self.shared.log, &mut self.gathered);
        let sendable = client.copied_bytes(client.gap.unwrap_or(usize::MAX));
        assert_eq!(client.outbox.sendable(), sendable);
        assert_eq!(pending.is_empty(), sendable == 0);
        if !pending.is_empty() {
            let taken = pending[..some(pending.len())].to_vec();
            client.outbox.consume(&mut self.shared, taken.len());
            let copies = client.take_copies(taken.len());
            assert!(taken == copies, "output differs from the model");
        }
    }

    fn publish(
        &mut self,
        bodies: &[usize],
        is_query: bool,
        to: [Option<u64>; CLIENTS],
        room: [usize; CLIENTS],
    ) {
        let id_at = bodies[0] / 2;
        let mut copies = Vec::new();
        for length in bodies {
            let mut body = self.bytes(*length);
            if is_query {
                body[id_at] = 0;
            }
            self.shared.log.add(&body, is_query.then_some(id_at));
            copies.push(body);
        }
        let mut first = None;
        for ((client, seq), room) in self.clients.iter_mut().zip(to).zip(room) {
            let Some(seq) = seq else { continue };
            let query = is_query.then(|| {
                client.queries += 1;
                // The encoded length of IDs changes during the test.
                client.queries + 120
            });
            let copies = copies.iter().take(room).map(|body| {
                let mut copy = Vec::new();
                push_header(&mut copy, seq);
                match query {
                    Some(id) => {
                        copy.extend_from_slice(&body[..id_at]);
                        push_uint(&mut copy, id);
                        copy.extend_from_slice(&body[id_at + 1..]);
                    }
                    None => copy.extend_from_slice(body),
                }
                copy
            });
            let copies: Vec<_> = copies.collect();
            let bytes = copies.iter().map(Vec::len).sum();
            let run = self.shared.log.hold(Stamp { seq, query }, bytes);
            assert_eq!((run.count as usize, run.bytes), (copies.len(), bytes));
            first = Some(run.first);
            for (number, copy) in (run.first..).zip(copies) {
                client.wait(Some((number, seq)), copy);
            }
            if run.count > 0 {
                client.outbox.push(&mut self.shared, run);
            }
        }
        self.published = first.map_or(self.published, |first| first + bodies.len() as u64 - 1);
        self.shared.log.finish_fan_out();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    #[ignore = "slow"]
    fn outbox_output_matches_copying_model(steps in proptest::collection::vec(step(), 1..120)) {
        let mut world = World::default();
        for step in steps {
            world.carry_out(step);
            for client in &world.clients {
                prop_assert_eq!(client.outbox.len(), client.copied_bytes(usize::MAX));
            }
        }
        for client in 0..CLIENTS {
            world.carry_out(Step::Complete { client, is_complete: true });
            while world.clients[client].outbox.len() > 0 {
                world.take(client, |pending| pending);
            }
        }
        world.shared.free_spares();
        prop_assert_eq!(world.shared.memory(), Memory::default());
    }
}

#[test]
fn a_slow_reader_does_not_shrink_the_batches_of_others() {
    let mut world = World::default();
    let publish = |world: &mut World, is_query, to| {
        world.carry_out(Step::Publish {
            body: 400,
            is_query,
            to,
        });
    };
    publish(&mut world, false, [Some(1), None, None, None]);
    let first = world.clients[0].outbox.len();
    // Both clients have the same run of queries, so they could share one gathered buffer.
    for _ in 0..200 {
        publish(&mut world, true, [Some(1), Some(1), None, None]);
    }
    world.take(0, |_| first);
    let mut offered = |client: usize| {
        let outbox = &world.clients[client].outbox;
        outbox.pending(&world.shared.log, &mut world.gathered).len()
    };
    let (slow, other) = (offered(0), offered(1));
    assert!(
        slow < GATHERED_BYTES && other >= GATHERED_BYTES,
        "{slow} and {other}"
    );
}

#[test]
fn sent_responses_are_released_while_others_wait() {
    let (mut shared, mut outbox) = (Shared::default(), Outbox::default());
    for _ in 0..1000 {
        outbox.append(&mut shared, |out| out.extend_from_slice(&[0; 1000]));
        if outbox.len() > 1000 {
            outbox.consume(&mut shared, 1000);
        }
        let held = outbox.memory().responses;
        assert!(held <= 4 * GATHERED_BYTES, "{held}");
    }
}

#[test]
fn undelivered_records_use_no_memory() {
    let mut world = World::default();
    world.publish(&[500], false, [Some(1), None, None, None], [1; CLIENTS]);
    let before = world.shared.log.memory();
    for _ in 0..1000 {
        world.publish(&[500], false, [None; CLIENTS], [1; CLIENTS]);
        world.publish(&[500], false, [Some(1); CLIENTS], [0; CLIENTS]);
    }
    assert_eq!(world.shared.log.memory(), before);
}

#[test]
fn buffer_pool_is_bounded_and_freed() {
    let mut shared = Shared::default();
    let use_some = |shared: &mut Shared, count: usize| {
        let taken: Vec<_> = (0..count).map(|_| shared.buffers.take()).collect();
        for mut buffer in taken {
            buffer.resize(40 * 1024, 0);
            shared.give_buffer(buffer);
        }
    };
    use_some(&mut shared, 200);
    assert!(shared.buffers.spare.len() > 20 && shared.buffers.bytes <= SPARE_BYTES_MAX);
    shared.free_spares();
    assert_eq!(shared.memory(), Memory::default());
}
