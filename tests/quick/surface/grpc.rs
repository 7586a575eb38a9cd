//! Methods, messages and enums of the client API, with the numbers that encode them.

use larder::proto::v1::DESCRIPTORS;
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorSet, field_descriptor_proto::Label,
};

pub fn lines() -> Vec<String> {
    let mut lines = Vec::new();
    for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
        for service in &file.service {
            for method in &service.method {
                let stream = |streams| if streams { "stream " } else { "" };
                lines.push(format!(
                    "{}.{}/{} ({}{}) returns ({}{})",
                    file.package(),
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    short(method.input_type()),
                    stream(method.server_streaming()),
                    short(method.output_type()),
                ));
            }
        }
        file.message_type.iter().for_each(|message| fields(message, &mut lines));
        file.enum_type.iter().for_each(|values| numbers(values, &mut lines));
    }
    lines
}

fn short(name: &str) -> &str {
    name.trim_start_matches(".larder.v1.")
}

fn fields(message: &DescriptorProto, lines: &mut Vec<String>) {
    for field in &message.field {
        let kind = match field.type_name() {
            "" => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
            name => short(name).to_owned(),
        };
        let label = match (field.label(), field.proto3_optional()) {
            (Label::Repeated, _) => "repeated ",
            (_, true) => "optional ",
            _ => "",
        };
        let of = match field.oneof_index {
            Some(index) if !field.proto3_optional() => {
                format!(" in {}", message.oneof_decl[index as usize].name())
            }
            _ => String::new(),
        };
        let (message, name, number) = (message.name(), field.name(), field.number());
        lines.push(format!("{message}.{name} = {number}: {label}{kind}{of}"));
    }
    message.nested_type.iter().for_each(|message| fields(message, lines));
    message.enum_type.iter().for_each(|values| numbers(values, lines));
}

fn numbers(values: &EnumDescriptorProto, lines: &mut Vec<String>) {
    let of = values.name();
    lines.extend(values.value.iter().map(|v| format!("{of}.{} = {}", v.name(), v.number())));
}

const PEER_PROTOCOL: &str = include_str!("../../../proto/larder/raft/v1/raft.proto");

/// The protocol between nodes, whose descriptors are not public. Nodes of two releases speak it
/// during an upgrade.
pub fn peer_lines() -> Vec<String> {
    let code = PEER_PROTOCOL.lines().map(|line| line.split("//").next().unwrap().trim());
    let code: String = code.collect::<Vec<_>>().join(" ");
    let (mut lines, mut blocks) = (Vec::new(), Vec::new());
    for statement in code.split_inclusive([';', '{', '}']) {
        let (text, end) = statement.split_at(statement.len() - 1);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        match end {
            "{" => blocks.push(text),
            "}" => drop(blocks.pop()),
            _ if blocks.is_empty() => {}
            _ => lines.push(format!("{}: {text}", blocks.join(", "))),
        }
    }
    lines
}
