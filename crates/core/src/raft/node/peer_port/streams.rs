//! Receives the leader's streams: appended entries, and snapshots.
//!
//! # Flow
//! A stream of appends goes to openraft frame by frame. On the way, this node records what each
//! frame reports of the leader: its clock, its quorum and the round trip time. Each answer carries
//! this node's access hints back, and the answer to a heartbeat also its fingerprints
//! (`divergence`).
//!
//! A snapshot is written to a file block by block, verified on the way, and passed to openraft once
//! it is complete.
//!
//! # Invariants
//! - The first frame of each stream identifies the sender, and is checked before anything is used.
//! - A follower whose disk is nearly full takes no entries. It lags behind, but still hears
//!   heartbeats. If the leader refuses writes, few entries follow, and the follower takes them. A
//!   new leader must commit an entry before it can answer reads.
//! - A snapshot replaces the local one only after all of it was verified.

use std::sync::{Arc, atomic::Ordering};

use futures::{Stream, StreamExt, stream::BoxStream};
use openraft::{Snapshot, raft::AppendEntriesRequest};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::host::PeerHost;
use crate::{
    proto::raft::{self as pb, snapshot_chunk::Chunk},
    raft::{
        convert,
        node::Node,
        reads::freshness::LeaderReport,
        storage::{
            oversized,
            state_machine::{SnapshotDir, meta_of, meta_of_file},
        },
        types::{SnapshotMeta, TypeConfig},
    },
    state::{SnapshotDecoder, highest_level},
    store::{self, Log, Position, SnapshotEnd, SnapshotFile},
    threshold,
};

threshold! {
    /// Chunks of a snapshot that are received ahead of the disk.
    const CHUNKS_AHEAD = 4, at least 1;
}

pub(crate) fn malformed(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

pub(crate) fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// Answers a stream of appends.
pub(crate) async fn append(
    host: Arc<PeerHost>,
    mut frames: Streaming<pb::AppendRequest>,
) -> Result<impl Stream<Item = Result<pb::AppendResponse, Status>> + Send + 'static, Status> {
    let Some(mut first) = frames.message().await? else {
        return Err(malformed("the append stream ended before its first frame"));
    };
    host.admit(first.header.take())?;
    let node = host.running()?.clone();
    if !node.leader_view().accepts(&LeaderReport::from_frame(&first)) {
        return Err(Status::unavailable("the leader has no quorum, and an election has begun"));
    }
    // Only heartbeats have this field, and they have a stream of their own.
    let has_heartbeats = first.quorum_caught_up.is_some();
    let frames = futures::stream::iter([Ok(first)]).chain(frames);
    let log = node.log().clone();
    let leader_stream = LeaderStream(node.clone());
    let requests = frames.scan((), move |(), frame| {
        if let Ok(frame) = &frame {
            let (view, report) = (leader_stream.0.leader_view(), LeaderReport::from_frame(frame));
            if !view.accepts(&report) {
                return std::future::ready(None);
            }
            view.record_report(&report);
            if let Some(caught_up) = frame.quorum_caught_up {
                leader_stream.0.quorum_caught_up.store(caught_up, Ordering::Relaxed);
            }
            if let Some(micros) = frame.round_trip_us {
                leader_stream.0.peers().round_trips().follow(micros);
            }
        }
        // A leader that refuses writes sends only few entries.
        let few_follow = frame.as_ref().is_ok_and(|frame| frame.refuses_writes);
        // Entries need free space above the disk's low watermark, unless only few follow, and
        // always a spare segment file. They may remove data, so the space that is kept for the next
        // snapshot counts as free.
        let disk_is_full = !((few_follow || log.space().is_above_watermark()) && log.has_spare());
        std::future::ready(next_request(frame.map(convert::append_from_pb), disk_is_full))
    });
    let mut me = host.identity();
    // openraft's signature ties the stream to the borrowed node. A boxed stream is free of it.
    let answers: BoxStream<'static, _> = node.raft().stream_append(requests).boxed();
    Ok(answers.map(move |answer| {
        let mut answer =
            answer.map(|answer| convert::append_result_to_pb(&answer)).map_err(internal)?;
        // Only the first answer identifies this node.
        if let Some(me) = me.take() {
            answer.from = Some(me);
            answer.feature_level = highest_level();
            answer.memory_limit_bytes = node.peers().local_node().memory_limit_bytes;
        }
        answer.access_hints = node.access_hints().take();
        if has_heartbeats {
            (answer.state_hash, answer.digest) = node.state().comparison().report();
        }
        Ok(answer)
    }))
}

/// Reports the end of a stream from a leader, whatever its cause: the leader's process may have
/// died (`failover`).
struct LeaderStream(Arc<Node>);

impl Drop for LeaderStream {
    fn drop(&mut self) {
        self.0.leader_view().stream_ended();
    }
}

/// The request in a frame; `None` ends the stream. The sender then resumes after the last
/// acknowledged entry.
///
/// Entries also end it while the disk is full. Writing them would stop this node.
fn next_request(
    frame: Result<Result<AppendEntriesRequest<TypeConfig>, convert::Malformed>, Status>,
    disk_is_full: bool,
) -> Option<AppendEntriesRequest<TypeConfig>> {
    match frame {
        Ok(Ok(request)) if disk_is_full && !request.entries.is_empty() => None,
        Ok(Ok(request)) => Some(request),
        Ok(Err(error)) => {
            tracing::warn!(%error, "ended an append stream: a frame cannot be read");
            None
        }
        Err(status) => {
            tracing::debug!(%status, "the sender ended an append stream");
            None
        }
    }
}

/// Receives a snapshot and installs it. Returns this node's vote.
pub(crate) async fn receive_snapshot(
    host: &Arc<PeerHost>,
    mut chunks: Streaming<pb::SnapshotChunk>,
) -> Result<pb::VoteId, Status> {
    let Some(pb::SnapshotChunk { chunk: Some(Chunk::Head(mut head)) }) = chunks.message().await?
    else {
        return Err(malformed("the snapshot stream does not begin with a head"));
    };
    host.admit(head.header.take())?;
    let node = host.running()?.clone();
    let vote = convert::leaders_vote_from_pb(head.vote).map_err(malformed)?;
    if head.last.is_some_and(|last| last.term > vote.leader_id.term) {
        return Err(malformed("the snapshot is of a later term than its leader"));
    }
    let position = |id: pb::LogId| Position { term: id.term, index: id.index };
    let dir = host.snapshots();
    let file_head = dir
        .head(head.last.map(position), head.membership_id.map(position), head.membership)
        .map_err(malformed)?;
    let meta = meta_of_file(&file_head).map_err(malformed)?;
    let (tx, rx) = mpsc::channel(CHUNKS_AHEAD.get());
    let (expected, log) = (meta.clone(), node.log().clone());
    let writer =
        tokio::task::spawn_blocking(move || write_snapshot(&dir, file_head, &expected, &log, rx));
    while let Some(chunk) = chunks.message().await? {
        let Some(chunk) = chunk.chunk else {
            return Err(malformed("the snapshot stream has an empty chunk"));
        };
        CHUNKS_AHEAD.note_if(|| tx.capacity() == 0);
        if tx.send(chunk).await.is_err() {
            break;
        }
    }
    drop(tx);
    let file = writer
        .await
        .map_err(internal)??
        .ok_or_else(|| malformed("the snapshot stream ended before its last chunk"))?;
    let answer = node
        .raft()
        .install_full_snapshot(vote, Snapshot { meta, snapshot: file })
        .await
        .map_err(internal)?;
    Ok(convert::vote_to_pb(&answer.vote))
}

/// Writes a snapshot's chunks to a temporary file and verifies each block. `None` if the stream
/// ended too early. Blocks the thread.
fn write_snapshot(
    dir: &SnapshotDir,
    head: store::SnapshotMeta,
    expected: &SnapshotMeta,
    log: &Log,
    mut chunks: mpsc::Receiver<Chunk>,
) -> Result<Option<SnapshotFile>, Status> {
    let mut writer = dir.snapshots.begin(head).map_err(internal)?;
    // Verified before the file replaces the present snapshot: this release may not know a section.
    let mut decoder = SnapshotDecoder::verifier();
    let mut received = 0;
    while let Some(chunk) = chunks.blocking_recv() {
        match chunk {
            Chunk::Block(block) => {
                received += block.len() as u64;
                // After a removal of data, a small snapshot is what frees a full disk.
                if !log.has_room_for(block.len() as u64) && !log.space().barely_fits(received) {
                    return Err(Status::resource_exhausted(
                        "this node's disk has too little space for the snapshot; free space on it",
                    ));
                }
                for section in writer.write_raw_block(block).map_err(internal)? {
                    decoder.push(section).map_err(malformed)?;
                    oversized::wait_for_room(decoder.pending_bytes(), || false)
                        .inspect_err(|error| tracing::warn!(%error, "refused a snapshot"))
                        .map_err(|error| Status::resource_exhausted(error.to_string()))?;
                }
            }
            Chunk::End(pb::SnapshotEnd { blocks, crc32c: checksum, uncompressed }) => {
                let end = SnapshotEnd { blocks, checksum, uncompressed };
                let machine = decoder.finish().map_err(malformed)?;
                if meta_of(&machine).map_err(malformed)? != *expected {
                    return Err(malformed("the snapshot's head does not match its content"));
                }
                return writer.finish_received(end).map(Some).map_err(internal);
            }
            Chunk::Head(_) => return Ok(None),
        }
    }
    Ok(None)
}
