//! Runs a server on a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::thread::JoinHandle;

use serfling::internal::reactor::EventLoop;

pub(crate) struct ServerThread {
    thread: JoinHandle<EventLoop>,
    should_stop: Arc<AtomicBool>,
    waker: Waker,
}

impl ServerThread {
    pub(crate) fn spawn(mut server: EventLoop) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let waker = server.task_waker();
        let stop_flag = Arc::clone(&should_stop);
        let thread = std::thread::spawn(move || {
            while !server.is_stopped() {
                server.turn(None).unwrap();
                if stop_flag.load(Ordering::SeqCst) || server.node().has_exited() {
                    server.stop();
                }
            }
            server
        });
        Self {
            thread,
            should_stop,
            waker,
        }
    }

    /// Stops the server, unless a client has done so, and returns it.
    pub(crate) fn stop(self) -> EventLoop {
        self.should_stop.store(true, Ordering::SeqCst);
        self.waker.wake();
        self.thread.join().unwrap()
    }
}
