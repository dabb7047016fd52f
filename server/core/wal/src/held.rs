//! Frees the files of deleted segments in pieces. A file system that is mounted with `discard` tells the disk about each
//! freed range. A disk can take 40 ms for a whole segment, and the syncs of the log wait behind that.

use std::sync::Arc;

use crate::{VfsFile, segment::Segment};

/// Bytes that are freed at once.
const PIECE_BYTES: u64 = if cfg!(test) { 1000 } else { 4 << 20 };

/// Open files of segments, from [`crate::Wal::hold_oldest`]. The system frees a deleted file only when it is closed.
pub struct HeldSegments<F>(pub(crate) Vec<Arc<Segment<F>>>);

impl<F: VfsFile> HeldSegments<F> {
    /// Shortens the deleted files, calls `after_piece` after each step, and closes them. Their deletion is durable, so no
    /// crash brings a shortened segment back. A file that a reader still has, or that has another name, stays whole.
    pub fn free(self, mut after_piece: impl FnMut()) {
        let unshared = self.0.into_iter().filter_map(Arc::into_inner);
        for Segment { file, .. } in unshared.filter(|segment| segment.file.is_deleted()) {
            let pieces = file.len().unwrap_or_default().div_ceil(PIECE_BYTES);
            for remaining in (0..pieces).rev() {
                // After an error, closing frees the rest.
                if file.set_len(remaining * PIECE_BYTES).is_err() {
                    break;
                }
                after_piece();
            }
        }
    }
}
