//! Lists of commands: the tables in docs/redis-commands.md, and what generated tests must cover.

use bytes::Bytes;

use super::{
    commands::{table::FAMILIES, transactions},
    planning::command::{Command, Run},
    protocol::arguments::Arguments,
    scripting::lua,
};

/// The command's name in Markdown.
fn quoted_name(command: &Command) -> String {
    format!("`{}`", command.name.to_ascii_uppercase())
}

/// The command's name if it is refused. If its arguments decide that, also the refused forms.
fn refusal(command: &Command, is_refused: fn(&Command, &Arguments) -> bool) -> Option<String> {
    let name = Bytes::from_static(command.name.as_bytes());
    let usages = command.subcommands.iter().filter_map(|(usage, _)| usage.split(' ').next());
    let mut forms: Vec<_> = usages.map(|word| (word, vec![name.clone(), word.into()])).collect();
    forms.dedup();
    if command.name == "copy" {
        let words = ["copy", "a", "b", "DB", "1"].map(Bytes::from);
        forms = vec![("", words[..3].to_vec()), ("DB", words.to_vec())];
    } else if forms.is_empty() {
        forms.push(("", vec![name]));
    }
    let refused = forms.iter().filter(|(_, arguments)| is_refused(command, arguments));
    let refused: Vec<_> = refused.map(|(word, _)| format!("`{word}`")).collect();
    match refused.len() {
        0 => None,
        all if all == forms.len() => Some(quoted_name(command)),
        _ => Some(format!("{} ({})", quoted_name(command), refused.join(", "))),
    }
}

/// The names of the commands after which a client may wait for elements or messages.
pub fn waiting_commands() -> Vec<&'static str> {
    let all = FAMILIES.iter().flat_map(|(_, commands)| *commands);
    let waiting = all.filter(|one| matches!(one.run, Run::Waiting(_) | Run::Subscribe(_)));
    waiting.map(|command| command.name).collect()
}

/// The two tables at the end of docs/redis-commands.md: all commands by group, then the commands
/// that transactions and scripts refuse. A blank line separates the tables.
pub fn documentation() -> String {
    let mut text = String::from("| group | commands |\n|---|---|\n");
    for group in FAMILIES.chunk_by(|one, next| one.0 == next.0) {
        let commands = group.iter().flat_map(|(_, commands)| *commands);
        let names: Vec<_> = commands.map(quoted_name).collect();
        text.push_str(&format!("| {} | {} |\n", group[0].0, names.join(" ")));
    }
    let refused = |is_refused: fn(&Command, &Arguments) -> bool| {
        let all = FAMILIES.iter().flat_map(|(_, commands)| *commands);
        all.filter_map(|command| refusal(command, is_refused)).collect::<Vec<_>>().join(" ")
    };
    text.push_str("\n| refused in | commands |\n|---|---|\n");
    text.push_str(&format!("| a transaction | {} |\n", refused(transactions::refuses)));
    text.push_str(&format!("| a script | {} |\n", refused(lua::refuses)));
    text
}
