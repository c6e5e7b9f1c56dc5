//! Realistic handler scripts. Each runs under both Serf and serfling, and must produce the same output file and query responses.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serfling::client::{Client, QueryReply};
use serfling::model::QueryRequest;

use super::{counter, read};
use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::raw::RawClient;
use crate::common::{PATIENCE, wait_for};

/// An input to the agent. Steps run in order, with no delay between them.
enum Step {
    /// A user event with this name and payload.
    Event(&'static str, &'static str),
    /// A query with this name, and the expected response.
    Query(&'static str, Option<&'static str>),
}
use Step::{Event, Query};

struct Case {
    about: &'static str,
    /// Scripts in the agent's working directory, as name and content.
    files: &'static [(&'static str, &'static str)],
    handlers: &'static [&'static str],
    steps: &'static [Step],
    /// The expected final content of the file `out`.
    out: &'static str,
}

/// Starts an agent in its own directory, after running `shell`. Handlers find the binary in `$SERF` and the RPC address in
/// `$RPC`.
fn start(kind: Kind, shell: &str, files: &[(&str, &str)], handlers: &[&str]) -> Agent {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let ports = (free_port(), free_port());
    let shell = format!(
        "cd {}; export SERF={} RPC=127.0.0.1:{}; {shell}",
        folder.path().display(),
        kind.program(),
        ports.0,
    );
    let surroundings = Surroundings {
        shell: &shell,
        ..Surroundings::default()
    };
    let handlers = handlers.iter().map(|text| format!("-event-handler={text}"));
    let handlers: Vec<String> = handlers.collect();
    let handlers: Vec<&str> = handlers.iter().map(String::as_str).collect();
    Agent::start_in_environment(folder, kind, &handlers, surroundings, ports)
}

/// The agent's response to a query, or `None` on timeout.
fn answer(client: &mut Client, name: &str, timeout: Duration) -> Option<String> {
    let mut request = QueryRequest::default();
    request.name = name.into();
    request.payload = Some(b"?".to_vec());
    request.timeout = Some(timeout);
    let replies = client.query(&request).unwrap();
    loop {
        match client.next(&replies, Some(PATIENCE)).unwrap().unwrap() {
            // At the deadline, Serf may report responses with an empty sender.
            QueryReply::Response { from, payload } if !from.is_empty() => {
                return Some(String::from_utf8(payload).unwrap());
            }
            QueryReply::Done => return None,
            _ => {}
        }
    }
}

fn try_out(kind: Kind, case: &Case) {
    let agent = start(kind, "", case.files, case.handlers);
    let about = format!("{}, {kind:?}", case.about);
    let mut client = agent.connect();
    for step in case.steps {
        match step {
            Event(name, payload) => {
                client.user_event(name, payload.as_bytes(), false).unwrap();
            }
            Query(name, expected) => {
                // An interpreter may take long to start on a busy machine.
                let is_expected = expected.is_some();
                let timeout = Duration::from_secs(if is_expected { 15 } else { 5 });
                let answer = answer(&mut client, name, timeout);
                assert_eq!(answer.as_deref(), *expected, "{about}: {name}");
            }
        }
    }
    let out = agent.folder().join("out");
    let deadline = Instant::now() + PATIENCE;
    while read(&out) != case.out && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(read(&out), case.out, "{about}\n{}", agent.log());
}

/// A slow read-modify-write of a file, as in handlers that configure a load balancer.
const EDIT: &str = "#!/bin/sh\ntouch out\ngrep -v \"^$1\\$\" out > $$\nsleep 0.05\n[ $0 = ./add ] && echo $1 >> $$\nmv $$ out\n";

const CASES: &[Case] = &[
    Case {
        about: "two handlers edit one file",
        files: &[("add", EDIT), ("remove", EDIT)],
        handlers: &["user:add=./add $(cat)", "user:remove=./remove $(cat)"],
        steps: &[
            Event("add", "a"),
            Event("add", "b"),
            Event("remove", "a"),
            Event("add", "c"),
            Event("remove", "b"),
            Event("add", "d"),
        ],
        out: "c\nd\n",
    },
    Case {
        about: "a deployment stops and starts",
        files: &[],
        handlers: &[
            "user:start=test -e running || { touch running; echo started >> out; }",
            "user:stop=sleep 1.5; rm -f running; echo stopped >> out",
        ],
        steps: &[
            Event("start", ""),
            Event("stop", ""),
            Event("start", ""),
            Event("stop", ""),
        ],
        out: "started\nstopped\nstarted\nstopped\n",
    },
    Case {
        about: "the first handler that prints answers, not the quickest",
        files: &[],
        handlers: &[
            "query=true",
            "query=sleep 0.5; echo first",
            "query=echo quickest; echo run >> out",
        ],
        steps: &[Query("q", Some("first\n")), Query("q", Some("first\n"))],
        out: "run\nrun\n",
    },
    Case {
        about: "a job in the background prints",
        files: &[],
        handlers: &[
            "user=(sleep 0.5; echo pulling; echo pulled >> out) & echo started",
            "query=(sleep 0.5; echo pulling; echo asked >> out) & echo started",
        ],
        steps: &[
            Event("pull", ""),
            Query("pull", Some("started\npulling\n")),
            Event("pull", ""),
        ],
        out: "pulled\nasked\npulled\n",
    },
    Case {
        about: "bash logs through tee",
        files: &[(
            "logs",
            "#!/bin/bash\nexec > >(tee -a out) 2>&1\necho \"$SERF_QUERY_NAME\"\n",
        )],
        handlers: &["query=./logs"],
        steps: &[
            Query("0", Some("0\n")),
            Query("1", Some("1\n")),
            Query("2", Some("2\n")),
            Query("3", Some("3\n")),
            Query("4", Some("4\n")),
            Query("5", Some("5\n")),
            Query("6", Some("6\n")),
            Query("7", Some("7\n")),
            Query("8", Some("8\n")),
            Query("9", Some("9\n")),
        ],
        out: "0\n1\n2\n3\n4\n5\n6\n7\n8\n9\n",
    },
    Case {
        about: "a fork asks the agent",
        files: &[],
        handlers: &[
            "user=($SERF members -rpc-addr=$RPC | cut -d' ' -f1; $SERF tags -rpc-addr=$RPC -set role=$SERF_USER_EVENT) >> out &",
            "query=echo $SERF_TAG_ROLE",
        ],
        steps: &[Event("db", "")],
        out: "n1\nSuccessfully updated agent tags\n",
    },
    Case {
        about: "input is read late, by a job in the background, or not at all",
        files: &[],
        handlers: &[
            "user:late=sleep 0.3; cat >> out",
            "user:fork=exec 3<&0; (sleep 0.3; cat <&3 >> out) &",
            "user:never=exec <&-; echo never >> out",
        ],
        steps: &[
            Event("late", "1"),
            Event("fork", "2"),
            Event("never", "3"),
            Event("late", "4"),
        ],
        out: "1\n2\nnever\n4\n",
    },
    Case {
        about: "daemons that have left the handler's output",
        files: &[],
        handlers: &[
            "user:setsid=setsid sleep 60 > /dev/null 2>&1 < /dev/null & echo $! > pid",
            "user:nohup=kill $(cat pid); nohup sleep 60 > nohup.out 2>&1 & echo $! > pid",
            "user:end=kill $(cat pid) && echo ended >> out",
        ],
        steps: &[Event("setsid", ""), Event("nohup", ""), Event("end", "")],
        out: "ended\n",
    },
    Case {
        about: "output is closed, killed, or much too long",
        files: &[],
        handlers: &[
            "query:closed=exec >&- 2>&-; sleep 0.2; echo closed >> out",
            "query:killed=echo x; echo killed >> out; kill -9 $$",
            "query:long=head -c 3000000 /dev/zero; echo long >> out",
            "query:after=echo after; echo after >> out",
        ],
        steps: &[
            Query("closed", None),
            Query("killed", None),
            Query("long", None),
            Query("after", Some("after\n")),
        ],
        out: "closed\nkilled\nlong\nafter\n",
    },
    Case {
        about: "other languages buffer what they print",
        files: &[
            (
                "python",
                "#!/usr/bin/env python3\nimport os, sys\nprint(os.environ['SERF_QUERY_NAME'], sys.stdin.read().strip())\n",
            ),
            (
                "perl",
                "#!/usr/bin/env perl\nopen(OUT, '>>', 'out'); print OUT <STDIN>; print uc $ENV{SERF_QUERY_NAME};\n",
            ),
        ],
        handlers: &["query:python=./python", "query:perl=./perl"],
        steps: &[
            Query("python", Some("python ?\n")),
            Query("perl", Some("PERL")),
        ],
        out: "?\n",
    },
    Case {
        about: "a shell without pipefail, a trap, and a lock",
        files: &[(
            "locked",
            "#!/bin/bash\ntrap 'echo over >> out' EXIT\nexec 9>lock\nflock -n 9 || { echo busy >> out; exit 1; }\ncat | sed s/^/got-/ >> out\n",
        )],
        handlers: &["user=./locked"],
        steps: &[Event("a", "1"), Event("b", "2"), Event("c", "3")],
        out: "got-1\nover\ngot-2\nover\ngot-3\nover\n",
    },
];

#[test]
#[ignore = "needs serf"]
fn handler_scripts_behave_as_in_serf() {
    std::thread::scope(|scope| {
        for kind in Kind::BOTH {
            scope.spawn(move || {
                for case in CASES {
                    try_out(kind, case);
                }
            });
        }
    });
}

/// An agent whose handlers' background processes are killed on drop.
struct Group(Agent);

impl Drop for Group {
    fn drop(&mut self) {
        for pid in read(&self.0.folder().join("pids")).lines() {
            let pid = pid.parse().ok().and_then(Pid::from_raw);
            let _ = pid.map(|pid| kill_process(pid, Signal::KILL));
        }
    }
}

/// A server that prints forever.
const SERVER: &str =
    "#!/bin/sh\necho $$ >> pids\nwhile echo serving; do sleep 0.05; done\necho died >> out\n";

/// Serf would block forever on the first server.
#[test]
#[ignore = "needs bash, setsid"]
fn background_servers_survive_and_do_not_block_later_events() {
    let handlers = [
        "user:plain=./server & echo started",
        "user:nohup=nohup ./server &",
        "user:setsid=setsid ./server 2>&1 &",
        "user:bash=bash -c './server & disown'",
        "user:done=echo done >> out",
        "query=./server & echo started",
    ];
    let agent = Group(start(Kind::Serfling, "", &[("server", SERVER)], &handlers));
    let file = |name: &str| read(&agent.0.folder().join(name));
    let mut client = agent.0.connect();
    for name in ["plain", "nohup", "setsid", "bash", "done"] {
        client.user_event(name, b"", false).unwrap();
    }
    wait_for("all are handled", || file("out") == "done\n");
    let answer = answer(&mut client, "q", Duration::from_secs(5)).unwrap();
    assert!(answer.contains("started\n"), "{answer}");
    assert!(answer.contains("serving\nserving\n"), "{answer}");
    let pids = file("pids");
    assert_eq!(pids.lines().count(), 5);
    // Each server has kept printing since its shell exited, and must still be running.
    client.user_event("plain", b"", false).unwrap();
    wait_for("one more is started", || file("pids").lines().count() == 6);
    for pid in pids.lines() {
        assert!(Path::new("/proc").join(pid).exists(), "{}", file("out"));
    }
}

/// Under Serf, the output pipe closes when the agent exits, so the handler dies on its next write.
#[test]
fn a_handler_restarts_its_agent() {
    let restart = "#!/bin/sh\n\
        $SERF leave -rpc-addr=$RPC\n\
        while kill -0 $PPID 2> /dev/null; do sleep 0.05; done\n\
        echo starting\n\
        $SERF agent -node=again -bind=127.0.0.1:0 -rpc-addr=$RPC > /dev/null 2>&1 &\n\
        echo $! >> pids\n";
    let mut agent = Group(start(
        Kind::Serfling,
        "",
        &[("restart", restart)],
        &["user=exec ./restart"],
    ));
    let mut client = agent.0.connect();
    client.user_event("x", b"", false).unwrap();
    agent.0.wait_exit();
    wait_for("it runs again", || {
        RawClient::try_connect(agent.0.rpc_port).is_some_and(|mut client| client.try_handshake())
    });
    assert_eq!(&*agent.0.connect().members().unwrap()[0].name, "again");
}

/// A named pipe that blocks jobs until it is opened for writing.
struct Gate(PathBuf);

impl Gate {
    fn open(&self) -> std::io::Result<std::fs::File> {
        let mut options = std::fs::File::options();
        options.read(true).write(true).open(&self.0)
    }
}

/// Releases the jobs, so that none outlives a failed test.
impl Drop for Gate {
    fn drop(&mut self) {
        let _ = self.open();
    }
}

/// Each job keeps a pipe open until it exits. Beyond a fraction of the file descriptor limit, the agent hands these pipes to
/// other processes to drain.
#[test]
#[ignore = "slow"]
fn background_jobs_use_bounded_file_descriptors() {
    const JOBS: usize = 200;
    let job = "user=(: < gate; echo ended; echo ended >> out) &";
    let agent = start(Kind::Serfling, "mkfifo gate; ulimit -n 128", &[], &[job]);
    let gate = Gate(agent.folder().join("gate"));
    let mut client = agent.connect();
    let descriptors = || {
        let folder = format!("/proc/{}/fd", agent.child.id());
        std::fs::read_dir(folder).unwrap().count()
    };
    let before = descriptors();
    for number in 0..JOBS {
        client.user_event(&number.to_string(), b"", false).unwrap();
    }
    wait_for("all have started", || {
        // The pipes may use an eighth of the limit. Spawning a command needs a few more descriptors.
        assert!(descriptors() < before + 32);
        counter(&mut client, "started") == JOBS as u64 && counter(&mut client, "running") == 0
    });
    assert!(descriptors() >= before + 16);
    assert_eq!(agent.log().matches("holding output pipes open").count(), 1);
    // Keep the gate open for jobs that have not reached it yet.
    let _open = gate.open().unwrap();
    let out = agent.folder().join("out");
    wait_for("all have printed and ended", || {
        read(&out).lines().count() == JOBS
    });
    wait_for("their pipes are closed", || descriptors() == before);
}
