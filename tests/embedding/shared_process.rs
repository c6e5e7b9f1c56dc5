//! Tests of a node that shares its process with an application. Each test runs in a child process,
//! because it changes or observes the state of the whole process.

use std::cell::RefCell;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use std::{env, fs, thread};

use serfling::client::ClientOptions;
use serfling::{Driver, Error, Node};
use socket2::{Domain, Socket, Type};

use crate::common::{prerequisites, tempdir_in_memory};
use crate::node::{config, connect, next_user_event, with_rpc};

/// Set in the child process.
const CHILD_ENV: &str = "SERFLING_TEST_CHILD";

/// Runs the current test again in a child process and an empty directory, and calls `test` there.
/// `wrapper` is a command that executes its remaining arguments.
fn in_child_process(wrapper: &[&str], test: impl FnOnce()) {
    if env::var_os(CHILD_ENV).is_some() {
        return test();
    }
    let dir = tempdir_in_memory();
    let binary = env::current_exe().unwrap();
    let output = prerequisites::command(&[wrapper, &[binary.to_str().unwrap()]].concat())
        .args(["--exact", "--include-ignored", "--nocapture"])
        .arg(thread::current().name().unwrap())
        .env(CHILD_ENV, "1")
        .current_dir(&dir)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("ok. 1 passed"), "{output:?}");
}

const WITHOUT_UMASK: &[&str] = &["sh", "-c", "umask 0 && exec \"$@\"", "sh"];

fn mode(path: &str) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

#[test]
#[ignore = "needs strace"]
fn unix_socket_is_private_without_a_change_of_the_umask() {
    let strace = prerequisites::find_binary("strace");
    let kill_on_umask = [
        &*strace,
        "-f",
        "-etrace=umask",
        "-einject=umask:signal=KILL",
    ];
    in_child_process(&[WITHOUT_UMASK, &kill_on_umask].concat(), || {
        let _node = Node::new(config("a").rpc_addr("unix:rpc".parse().unwrap())).unwrap();
        assert_eq!(mode("rpc"), 0o600);
    });
}

#[test]
fn new_state_directory_is_private_regardless_of_umask() {
    in_child_process(WITHOUT_UMASK, || {
        fs::create_dir("existing").unwrap();
        Node::new(config("a").state_dir("existing/parent/state")).unwrap();
        assert_eq!(mode("existing/parent/state"), 0o700);
        assert_eq!(mode("existing/parent"), 0o700);
        Node::new(config("a").state_dir("existing")).unwrap();
        assert_eq!(mode("existing"), 0o777);
    });
}

/// Like [`in_child_process`], for a test that file permissions must apply to.
fn in_unprivileged_process(test: impl FnOnce()) {
    if env::var_os(CHILD_ENV).is_none() {
        prerequisites::unshare_prefix();
    }
    // Without a mapping, not even root can override permissions, so the binary is opened first.
    let script = r#"exec unshare --user /dev/fd/3 "$@" 3<"$0""#;
    in_child_process(&["sh", "-c", script], test);
}

#[test]
#[ignore = "needs namespaces"]
fn relative_state_directory_works_below_an_inaccessible_directory() {
    in_unprivileged_process(|| {
        fs::create_dir_all("closed/open").unwrap();
        env::set_current_dir("closed/open").unwrap();
        rustix::fs::chmod("..", rustix::fs::Mode::empty()).unwrap();
        assert_tags_are_saved();
        rustix::fs::chmod("..", rustix::fs::Mode::RWXU).unwrap();
    });
}

#[test]
#[ignore = "needs namespaces"]
fn node_does_not_start_if_it_cannot_look_for_saved_keys() {
    in_unprivileged_process(|| {
        rustix::fs::mkdir("state", rustix::fs::Mode::RUSR).unwrap();
        let error = Node::new(config("a").state_dir("state")).unwrap_err();
        assert!(error.to_string().contains("keyring.json"), "{error}");
    });
}

/// Changes a tag twice, so that the tags file in the working directory is created and replaced.
fn assert_tags_are_saved() {
    let (node, _) = Node::start(config("a").state_dir(".").persist_tags(true)).unwrap();
    for role in ["web", "cache"] {
        node.set_tag("role", role).wait().unwrap();
        assert!(fs::read_to_string("tags.json").unwrap().contains(role));
    }
}

#[test]
#[ignore = "needs strace"]
fn tags_are_saved_in_a_directory_that_cannot_be_synced() {
    let wrapper = [
        "strace",
        "-f",
        "-P.",
        "-etrace=fsync",
        "-einject=fsync:error=EINVAL",
    ];
    in_child_process(&wrapper, assert_tags_are_saved);
}

#[test]
#[ignore = "needs root, namespaces"]
fn tags_are_saved_in_a_file_whose_group_is_not_mapped() {
    if !rustix::process::geteuid().is_root() {
        prerequisites::abort_missing("root, which alone can change a file's owner");
    }
    prerequisites::unshare_prefix();
    let script = r#"echo {} >tags.json && chgrp 100 tags.json &&
        exec unshare --map-root-user /dev/fd/3 "$@" 3<"$0""#;
    in_child_process(&["sh", "-c", script], assert_tags_are_saved);
}

/// A logger can fail in this way if the first panic has poisoned its mutex.
#[test]
fn second_panic_while_a_driver_stops_does_not_abort() {
    struct PanickingLogger;

    impl log::Log for PanickingLogger {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }

        fn log(&self, _: &log::Record<'_>) {
            panic!("second");
        }

        fn flush(&self) {}
    }

    in_child_process(&[], || {
        let (node, mut driver) = Node::new(config("a")).unwrap();
        driver.block_on(node.joined()).unwrap();
        let mut logged_call = node.set_tag("role", "web");
        assert_eq!(logged_call.try_wait(), None);
        log::set_logger(&PanickingLogger).unwrap();
        log::set_max_level(log::LevelFilter::Trace);
        let application = thread::spawn(move || panic!("first: {driver:?}"));
        assert!(application.join().is_err());
        assert_eq!(node.stopped().wait(), Err(Error::Panicked));
    });
}

#[test]
fn relative_paths_outlast_a_change_of_the_working_directory() {
    in_child_process(&[], || {
        fs::create_dir("other").unwrap();
        fs::write("other/rpc", "unrelated").unwrap();
        let config = config("a")
            .state_dir("state")
            .persist_tags(true)
            .rpc_addr("unix:rpc".parse().unwrap());
        let (node, _events) = Node::start(config.clone()).unwrap();
        let options = ClientOptions::new("unix:rpc".parse().unwrap());
        let client = options.connect().wait().unwrap();

        env::set_current_dir("other").unwrap();
        // The client opens further connections for these calls.
        client.broadcast("unread", "").wait().unwrap();
        client.set_tag("role", "web").wait().unwrap();
        connect(&node);
        node.stop().wait().unwrap();

        env::set_current_dir("..").unwrap();
        assert!(fs::exists("other/rpc").unwrap());
        assert!(!fs::exists("rpc").unwrap());
        let (_node, mut events) = Node::start(config).unwrap();
        assert_eq!(next_user_event(&mut events).name(), "unread");
    });
}

/// The library's own thread-local variables are created later, and so are destroyed earlier.
#[test]
fn driver_in_a_thread_local_variable_stops_with_its_thread() {
    thread_local! {
        static DRIVER: RefCell<Option<Driver>> = const { RefCell::new(None) };
    }

    in_child_process(&[], || {
        let compressible = "x".repeat(400);
        let (peer, mut events) = Node::start(config("peer").tag("t", &compressible)).unwrap();
        let config = config("a").tag("t", &compressible).seeds([peer.addr()]);
        let (node, driver) = Node::new(config).unwrap();
        let application = thread::spawn(move || {
            DRIVER.with_borrow_mut(|slot| {
                let driver = slot.insert(driver);
                driver.block_on(node.joined()).unwrap();
                driver.block_on(node.set_tag("ready", "1")).unwrap();
                driver.try_broadcast("last", &compressible).unwrap();
            });
            // The driver has to decompress this packet while it stops.
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket
                .send_to(b"\x09\x82\xa4Algo\x00\xa3Buf\xa1x", node.addr())
                .unwrap();
            node
        });
        let node = application.join().unwrap();
        assert_eq!(node.stopped().wait(), Ok(()));
        assert_eq!(next_user_event(&mut events).name(), "last");
    });
}

#[test]
fn idle_connections_leave_file_descriptors_to_the_application() {
    const CONNECTION_COUNT: usize = 200;
    let wrapper = ["sh", "-c", "ulimit -Sn 512 && exec \"$@\"", "sh"];
    in_child_process(&wrapper, || {
        let config = with_rpc(config("a")).auth_token("secret");
        let (node, mut driver) = Node::new(config).unwrap();
        let rpc_addr = node.rpc_addr().unwrap();
        let addr: SocketAddr = rpc_addr.to_string().parse().unwrap();

        // The connecting sockets count as the application's, so they are created first.
        let mut sockets = Vec::new();
        for _ in 0..2 * CONNECTION_COUNT {
            sockets.push(Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
        }
        for socket in &sockets[..CONNECTION_COUNT] {
            socket.connect(&addr.into()).unwrap();
            driver.turn(Some(Duration::ZERO)).unwrap();
            let mut files = Vec::new();
            for _ in 0..16 {
                files.push(fs::File::open("/dev/null").unwrap());
            }
        }

        let options = ClientOptions::new(rpc_addr.clone()).auth_token("secret");
        driver.block_on(options.connect()).unwrap();
    });
}
