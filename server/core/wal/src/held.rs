//! Frees the files of deleted segments in pieces. A file system that is mounted with `discard` reports each freed range
//! to the disk. A disk can take 40 ms to discard a whole segment, and the syncs of the log would wait behind that.

use std::sync::Arc;

use crate::{VfsFile, segment::Segment};

/// Bytes that are freed at once.
const PIECE_BYTES: u64 = if cfg!(test) { 1000 } else { 4 << 20 };

/// Open files of segments, from [`crate::Wal::hold_oldest`]. The system frees a deleted file only when it is closed.
pub struct HeldSegments<F>(pub(crate) Vec<Arc<Segment<F>>>);

impl<F: VfsFile> HeldSegments<F> {
    /// Shrinks the deleted files piece by piece, calls `after_piece` after each, and closes them. Call it only once the
    /// deletion is durable, or a crash could restore a shrunk segment. Files with a reader or a hard link stay whole.
    pub fn free(self, mut after_piece: impl FnMut()) {
        let unshared = self.0.into_iter().filter_map(Arc::into_inner);
        for Segment { file, .. } in unshared.filter(|segment| segment.file.is_deleted()) {
            let pieces = file.len().unwrap_or_default().div_ceil(PIECE_BYTES);
            for remaining_pieces in (0..pieces).rev() {
                // After an error, closing frees the rest.
                if file.set_len(remaining_pieces * PIECE_BYTES).is_err() {
                    break;
                }
                after_piece();
            }
        }
    }
}
