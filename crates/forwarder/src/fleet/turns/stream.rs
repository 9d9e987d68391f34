//! Keeps the lease of a page whose client has reported the response before the end of its body.
//!
//! The client repeats `stream=true` while the body arrives, and leaves it out at the end. If the client dies, the usual time
//! limit for a report ends the stream.

use std::sync::Arc;

use serde_json::json;

use super::Attempts;
use crate::fleet::usage::Usage;

impl Attempts {
    /// Counts the page as a download of its exit until the client ends it. It returns `None`, because the page has ended.
    pub(super) async fn follow_stream(&mut self, turn: Usage) -> Option<()> {
        let exit = Arc::clone(&turn.exit);
        exit.downloads.lock().streams += 1;
        // The turn would keep the lease even from a connection that the program opens before it reads this body.
        drop(turn);
        while let Some(request) = self.client.exchange(json!({"action": "Stop"})).await
            && request.is_streaming
        {}
        exit.downloads.lock().streams -= 1;
        self.fleet.wake.notify_one();
        None
    }
}
