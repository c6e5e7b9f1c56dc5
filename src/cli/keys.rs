//! `keys` and `keygen`: manage the cluster's encryption keys and generate new ones.

use base64::Engine as _;
use rand::RngExt;

use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::output::{columns, print, print_error, some_names, wait_for};
use super::rpc::{call_failed, connect};
use super::{CliError, Result, fail, wrong};
use crate::client::Client;
use crate::model::{KeyOperation, KeyReport, MemberStatus};
use crate::reactor::system_random;

/// Returns the progress, success and failure messages of an operation.
fn texts(operation: &KeyOperation) -> [String; 3] {
    let (doing, done) = match operation {
        KeyOperation::Install(_) => ("Installing key", "installed key"),
        KeyOperation::Use(_) => ("Changing primary key", "changed primary key"),
        KeyOperation::Remove(_) => ("Removing key", "removed key"),
        KeyOperation::List => {
            let starting = "Asking all members for installed keys...";
            let done = "Keys gathered, listing cluster keys...";
            return [starting, done, "Failed to gather member keys"].map(str::to_owned);
        }
    };
    [
        format!("{doing} on all members..."),
        format!("Successfully {done}!"),
        format!("Error {}", doing.to_lowercase()),
    ]
}

pub(super) fn run(arguments: &Arguments) -> Result {
    let key = |flag| arguments.text(flag).map(str::to_owned);
    let operations = [
        key("install").map(KeyOperation::Install),
        key("use").map(KeyOperation::Use),
        key("remove").map(KeyOperation::Remove),
        arguments.is_on("list").then_some(KeyOperation::List),
    ];
    let operations: Vec<KeyOperation> = operations.into_iter().flatten().collect();
    let rotates = arguments.is_on("rotate");
    let operation = match &operations[..] {
        [operation] if !rotates => Some(operation),
        [] if rotates => None,
        [] => {
            return wrong(UsageError::KeysArguments);
        }
        _ => return fail(CommandError::SeveralKeyOperations),
    };
    let mut client = connect(arguments)?;
    let members = client.members()?;
    let with = |statuses: &[MemberStatus]| {
        let members = members.iter().filter(|it| statuses.contains(&it.status));
        let names: Vec<&str> = members.map(|member| &*member.name).collect();
        (names.len(), some_names(names.into_iter()))
    };
    let (count, names) = with(&[MemberStatus::Failed]);
    let Some(operation) = operation else {
        if count > 0 {
            return fail(CommandError::RotationWithFailedMembers { names });
        }
        rotate_keys(&mut client)?;
        // A service also leaves when it is stopped for a reboot, so these members may come back.
        let (count, away) = with(&[MemberStatus::Leaving, MemberStatus::Left]);
        if count > 0 {
            print_error(&format!(
                "Warning: these members have left and need the new key as their encrypt_key to rejoin: {away}"
            ));
        }
        return Ok(());
    };
    if count > 0 && *operation != KeyOperation::List {
        print_error(&format!(
            "Warning: {count} failed members will miss this change: {names}. Repeat it when they recover; they cannot rejoin without the primary key"
        ));
    }
    let report = carry_out(&mut client, operation)?;
    if let Some(keys) = &report.keys {
        let rows = keys.iter().map(|(key, count)| {
            let use_by = match encrypting_with(&report, key) {
                0 => String::new(),
                users if users == report.responses => "in use".to_owned(),
                users => format!("in use by {users}"),
            };
            vec![key.clone(), format!("[{count}/{}]", report.nodes), use_by]
        });
        print(&format!("\n{}", columns(&rows.collect::<Vec<_>>())));
    }
    tell_of_restarts(&report);
    let others = unknown(&report);
    if *operation == KeyOperation::List && others > 0 && others < report.responses {
        print_error(&format!(
            "Warning: {others} members do not report whether they have a keyring file"
        ));
    }
    Ok(())
}

/// Counts the nodes that use `key` as their primary key. Serf agents do not report this.
fn encrypting_with(report: &KeyReport, key: &str) -> u64 {
    let mut keys = report.primary_keys.iter();
    keys.find(|(primary, _)| primary == key)
        .map_or(0, |(_, count)| *count)
}

/// Runs an operation on all members and prints the outcome.
fn carry_out(client: &mut Client, operation: &KeyOperation) -> Result<KeyReport> {
    let [starting, done, failed] = texts(operation);
    print(&format!("==> {starting}"));
    let (report, error) = client
        .begin_keys(operation)
        .and_then(|pending| wait_for(client, &pending, "Waiting for all members"))
        .map_err(call_failed(&failed))?;
    let Some(error) = error else {
        print(&format!("==> {done}"));
        return Ok(report);
    };
    let rows = report.messages.iter();
    let rows = rows.map(|(node, text)| vec!["failed:".to_owned(), node.clone(), text.clone()]);
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        print_error(&columns(&rows));
    }
    fail(CommandError::KeyOperation {
        context: failed,
        message: error,
        node_messages: report.messages,
    })
}

/// Warns about members that lose key changes when they restart.
fn tell_of_restarts(report: &KeyReport) {
    let (names, count) = (&report.not_persisted, report.not_persisted.len());
    if count > 0 {
        print_error(&format!(
            "Warning: {count} of {} members have no keyring file and will revert to their -encrypt key after a restart: {}",
            report.nodes,
            some_names(names.iter().map(String::as_str))
        ));
    }
}

/// Counts the members that do not report whether they have a keyring file, such as Serf agents.
fn unknown(report: &KeyReport) -> u64 {
    let told = report.persisted + report.not_persisted.len() as u64;
    report.responses.saturating_sub(told)
}

/// Replaces all keys with a new one. Whichever step fails, all members can still communicate.
fn rotate_keys(client: &mut Client) -> Result {
    let mut report = carry_out(client, &KeyOperation::List)?;
    let new = generate();
    print(&format!("==> The new key is {new}"));
    let old = report.keys.take().into_iter().flatten();
    let removals = old.map(|(old, _)| KeyOperation::Remove(old));
    let changes = [
        KeyOperation::Install(new.clone()),
        KeyOperation::Use(new.clone()),
    ];
    for operation in changes.into_iter().chain(removals) {
        let is_used = !matches!(operation, KeyOperation::Install(_));
        let step = carry_out(client, &operation).and_then(|_| check(client, &new, is_used));
        report = match step {
            Err(CliError::Failed(cause)) => {
                return fail(CommandError::RotationStopped {
                    cause: Box::new(cause),
                    key: new,
                    is_in_use: is_used,
                });
            }
            step => step?,
        };
    }
    print("==> All members now use only the new key. Set it as encrypt_key on new members");
    let names = some_names(report.not_persisted.iter().map(String::as_str));
    if !names.is_empty() {
        print(&format!(
            "Update encrypt_key on {names}; otherwise they cannot rejoin after a restart"
        ));
    }
    match unknown(&report) {
        0 => {}
        count => print(&format!(
            "{count} other members do not report whether they have a keyring file; update encrypt_key on those that have none"
        )),
    }
    Ok(())
}

/// Verifies that all members, including any that joined in the meantime, have `key` or use it as their primary key.
fn check(client: &mut Client, key: &str, in_use: bool) -> Result<KeyReport> {
    let report = carry_out(client, &KeyOperation::List)?;
    // Serf agents do not report the primary key to clients.
    let (count, verb) = if in_use && !report.primary_keys.is_empty() {
        (encrypting_with(&report, key), "use")
    } else {
        let mut keys = report.keys.iter().flatten();
        let known = keys.find(|(known, _)| known == key);
        (known.map_or(0, |(_, count)| *count), "have")
    };
    if count < report.nodes {
        let nodes = report.nodes;
        return fail(CommandError::RotationIncomplete { count, nodes, verb });
    }
    Ok(report)
}

fn generate() -> String {
    let key: [u8; 32] = system_random().random();
    base64::engine::general_purpose::STANDARD.encode(key)
}

pub(super) fn run_keygen(_: &Arguments) -> Result {
    print(&generate());
    Ok(())
}
