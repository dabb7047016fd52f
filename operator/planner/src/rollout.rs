//! Rolling updates. Members are restarted one at a time, the leader last, and only while all are healthy.
//!
//! Each pod records the template that it was created from, and this determines the next member. So a lost status loses
//! nothing, and a spec change during an update leads to the newest spec. If an updated member fails, the update halts.
//! Only that is stored in the status, because the failed member may be removed, and the evidence with it.

pub(crate) mod failed;
pub(crate) mod restart;
pub(crate) mod state;
pub(crate) mod version;
