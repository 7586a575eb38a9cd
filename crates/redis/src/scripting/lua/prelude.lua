-- What a script of a client sees, besides the standard library. Returns a function that runs a
-- script, the tables that outlive a script, and a function that restores their fields.
--
-- `larder` has the functions of the node. `is_over` says whether the script must end. `rest` looks
-- at the clock now, and then not for a hundred instructions. `large` announces a large string.
local larder = ...
local is_over, search, text_of = larder.is_over, larder.search, larder.text_of
local catch, error, raw_unpack = pcall, error, unpack
local byte, format, raw_concat = string.byte, string.format, table.concat
local huge, insert = math.huge, table.insert
local rawget, rep, select, sort, sub = rawget, string.rep, select, table.sort, string.sub
local load, tonumber, type = larder.load, tonumber, type
local next, rawset = next, rawset

-- Announces a large result. An error names the caller's line.
local function concat(list, ...)
    if type(list) ~= 'table' then
        error("bad argument #1 to 'concat' (table expected, got " .. type(list) .. ')', 2)
    end
    local is_done, text = catch(raw_concat, list, ...)
    if not is_done then
        error(text, 2)
    elseif #text >= 2 ^ 16 then
        larder.large(#text)
    end
    return text
end
table.concat = concat

-- An error in the words of Redis.
local function fail(text)
    error({err = 'ERR ' .. text})
end

-- Runs a command of the present script. Returns its reply, and whether that is an error.
local run_command

-- Makes `redis.call`, which `raises` errors, or `redis.pcall`.
local function caller(raises)
    return function(...)
        local count, reply, is_error = select('#', ...)
        if count > 100 then
            reply, is_error = run_command(count, {...})
        else
            reply, is_error = run_command(count, ...)
        end
        if is_error and raises then
            error(reply)
        end
        return reply
    end
end

-- A function that puts its only argument into a table.
local function wrap(field, change)
    return function(...)
        local text = ...
        if select('#', ...) ~= 1 or type(text) ~= 'string' then
            return {err = 'ERR wrong number or type of arguments'}
        end
        return {[field] = change and change(text) or text}
    end
end

redis = {
    call = caller(true),
    pcall = caller(false),
    -- An error begins with a code. A single word is none.
    error_reply = wrap('err', function(text)
        text = sub(text, 1, 1) == '-' and sub(text, 2) or text
        return search(text, ' ', 1, true) and text or 'ERR ' .. text
    end),
    status_reply = wrap('ok'),
    sha1hex = function(...)
        if select('#', ...) ~= 1 then
            fail('wrong number of arguments')
        end
        local text = ...
        return larder.sha1((type(text) == 'string' or type(text) == 'number') and text or '')
    end,
    setresp = function(...)
        if select('#', ...) ~= 1 then
            fail('redis.setresp() requires one argument.')
        end
        local version = tonumber((...))
        if version ~= 2 and version ~= 3 then
            fail('RESP version must be 2 or 3.')
        end
        larder.set_version(version)
    end,
    log = function(...)
        local level = ...
        if select('#', ...) < 2 then
            fail('redis.log() requires two arguments or more.')
        elseif type(level) ~= 'number' then
            fail('First argument must be a number (log level).')
        elseif level < 0 or level > 3 then
            fail('Invalid debug level.')
        end
    end,
    -- Scripts are always replicated by their effects.
    replicate_commands = function()
        return true
    end,
    set_repl = function() end,
    breakpoint = function()
        return false
    end,
    debug = function() end,
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
    REPL_NONE = 0,
    REPL_AOF = 1,
    REPL_SLAVE = 2,
    REPL_REPLICA = 2,
    REPL_ALL = 3,
    REDIS_VERSION = larder.version,
}

local FUNCTION_FLAGS = {
    ['no-writes'] = true, ['allow-oom'] = true, ['allow-stale'] = true, ['no-cluster'] = true,
    ['allow-cross-slot-keys'] = true,
}
local FUNCTION_ARGUMENTS = {function_name = true, callback = true, flags = true, description = true}

-- Refuses a misspelt word, which could let a function write. Earlier releases have stored such
-- libraries, so only loading checks this.
local function check_words(one)
    for name in next, one do
        if not FUNCTION_ARGUMENTS[name] then
            fail('unknown argument given to redis.register_function')
        end
    end
    if one.flags ~= nil and type(one.flags) ~= 'table' then
        fail('flags argument to redis.register_function must be a table representing function flags')
    end
    for _, flag in ipairs(one.flags or {}) do
        if type(flag) ~= 'string' or not FUNCTION_FLAGS[string.lower(flag)] then
            fail('unknown flag given')
        end
    end
end

-- The number of libraries that have changed the table `redis`, and not restored it.
local defining = 0

-- Runs a library of functions, and then the one whose name is the last argument. Without a name, it
-- returns what the library has registered.
function redis.library(define)
    local wanted, functions, order = table.remove(ARGV), {}, {}
    local call, pcall = redis.call, redis.pcall
    local function refuse()
        fail('redis.call/pcall can only be called inside a script invocation')
    end
    defining = defining + 1
    redis.call, redis.pcall = refuse, refuse
    redis.register_function = function(...)
        local one = ...
        if select('#', ...) == 2 then
            one = {function_name = one, callback = select(2, ...)}
        elseif select('#', ...) ~= 1 then
            fail('wrong number of arguments to redis.register_function')
        elseif type(one) ~= 'table' then
            fail('calling redis.register_function with a single argument is only applicable to Lua table')
        end
        local name = one.function_name
        if type(name) ~= 'string' then
            fail('function_name argument given to redis.register_function must be a string')
        elseif type(one.callback) ~= 'function' then
            fail('callback argument given to redis.register_function must be a function')
        elseif wanted == '' and search(name, '^[%w_]+$', 1, false) == nil then
            fail('Function names can only contain letters, numbers, or underscores(_) and must be at '
                .. 'least one character long')
        elseif functions[name] then
            fail('Function already exists in the library')
        end
        if wanted == '' then
            local flags = {}
            check_words(one)
            for _, flag in ipairs(one.flags or {}) do
                insert(flags, string.lower(flag))
            end
            insert(order, {name, one.description or '', concat(flags, ' ')})
        end
        functions[name] = one.callback
    end
    define()
    redis.call, redis.pcall, redis.register_function = call, pcall, nil
    defining = defining - 1
    if wanted == '' then
        return order
    end
    return functions[wanted](KEYS, ARGV)
end

-- Valkey's name for it.
server = redis

-- One byte for each part of the version.
redis.REDIS_VERSION_NUM = 0
for part in string.gmatch(redis.REDIS_VERSION, '%d+') do
    redis.REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM * 256 + part
end

cjson = {encode = larder.encode, decode = larder.decode, null = larder.null}
bit = larder.bit
struct = larder.struct
-- The seconds of CPU time since the script's first call.
os = {clock = larder.processor_time}

-- The results of a protected call. A script cannot catch the error that ends it.
local function caught(is_done, ...)
    if is_over() then
        error('the script is over')
    end
    return is_done, ...
end

-- The text of an error, if a function of the node raised it.
local function readable(error)
    return text_of(error) or error
end

local function simple(is_done, ...)
    if is_done then
        return true, ...
    end
    local error = readable((...))
    local is_reply = type(error) == 'table' and type(rawget(error, 'err')) == 'string'
    return false, is_reply and error.err or error
end

function pcall(...)
    return simple(caught(catch(...)))
end

-- Lua would call the handler inside the call. An error that ends a script comes from a look at the
-- clock, and meanwhile Lua does not look again, so nothing could end the handler.
local function handled(handle, is_done, ...)
    if is_done then
        return true, ...
    end
    local is_handled, result = caught(catch(handle, readable((...))))
    if not is_handled then
        result = 'error in error handling'
    end
    return false, result
end

function xpcall(run, ...)
    if select('#', ...) == 0 then
        error("bad argument #2 to 'xpcall' (value expected)", 2)
    end
    return handled((...), caught(catch(run)))
end

function loadstring(text, name)
    return load(text, name or text)
end

-- Lua 5.1 reserves so many places for the arguments and the results of a function.
local MOST_VALUES = 8000

function unpack(list, ...)
    local first, last = ...
    first, last = tonumber(first) or 1, tonumber(last) or #list
    if first > last then
        return
    end
    local has_room = last - first < MOST_VALUES - 1 - select('#', ...)
    if not has_room or first <= -2 ^ 31 or last >= 2 ^ 31 then
        error('too many results to unpack', 2)
    end
    -- Looking at the clock takes places, too. With so many values it must not happen until they are
    -- used.
    if last - first > MOST_VALUES / 2 then
        larder.rest()
    end
    return raw_unpack(list, ...)
end
local unpack = unpack

-- The text of an argument, or the error of Lua's own function.
local function text_argument(value, number, name)
    local kind = type(value)
    if kind ~= 'string' and kind ~= 'number' then
        local wanted = ' (string expected, got ' .. kind .. ')'
        error('bad argument #' .. number .. " to '" .. name .. "'" .. wanted, 3)
    end
    return value .. ''
end

function string.byte(text, ...)
    text = text_argument(text, 1, 'byte')
    if #text > MOST_VALUES / 2 then
        larder.rest()
    end
    return byte(text, ...)
end

-- Up to `most` values from a place on, and the place behind them, or -1 at the end of the text.
local function unpack_from(text, most, from)
    if from < 0 or most < 0 then
        local asked = format('offset of %d and limit of %d.', from, most)
        error('Invalid request to unpack with ' .. asked, 3)
    elseif from > #text then
        error(format('Start offset %d greater than input length %d.', from, #text), 3)
    end
    local values, count, left = {}, 0, #text - from
    while left > 0 and count < most do
        count = count + 1
        values[count], left = larder.unpack(text, #text - left)
    end
    return values, count, left == 0 and -1 or #text - left
end

cmsgpack = {
    pack = function(...)
        if select('#', ...) == 0 then
            error('bad argument #0 to \'pack\' (MessagePack pack needs input.)', 2)
        end
        return larder.pack(...)
    end,
    unpack = function(text)
        local values, count = unpack_from(text_argument(text, 1, 'unpack'), huge, 0)
        return unpack(values, 1, count)
    end,
    unpack_one = function(text, from)
        local values, _, rest = unpack_from(text_argument(text, 1, 'unpack_one'), 1, from or 0)
        return rest, values[1]
    end,
    unpack_limit = function(text, most, from)
        text = text_argument(text, 1, 'unpack_limit')
        local values, count, rest = unpack_from(text, most, from or 0)
        return rest, unpack(values, 1, count)
    end,
}

-- These would run for long without an instruction of Lua, where a script can be interrupted.
function table.insert(list, ...)
    local at = tonumber((...))
    if select('#', ...) == 2 and at and not (at >= 0 and at < 2 ^ 31) then
        error("bad argument #2 to 'insert' (position out of bounds)", 2)
    end
    return insert(list, ...)
end

function table.sort(list, is_less)
    return sort(list, is_less or function(one, other)
        return one < other
    end)
end

function string.rep(text, count)
    local bytes = type(text) == 'string' and #text * (tonumber(count) or 0) or 0
    if bytes >= 2 ^ 16 and bytes < 2 ^ 25 then
        larder.large(bytes)
    end
    return text == '' and '' or rep(text, count)
end

function string.find(text, pattern, from, is_plain)
    text, pattern = text_argument(text, 1, 'find'), text_argument(pattern, 2, 'find')
    return search(text, pattern, from or 1, is_plain and true or false)
end

-- The captures of a match, or all of it if the pattern has none.
local function captures(text, first, last, ...)
    if not first then
        return nil
    elseif select('#', ...) == 0 then
        return sub(text, first, last)
    end
    return ...
end

function string.match(text, pattern, from)
    text, pattern = text_argument(text, 1, 'match'), text_argument(pattern, 2, 'match')
    return captures(text, search(text, pattern, from or 1, false))
end

function string.gmatch(text, pattern)
    text, pattern = text_argument(text, 1, 'gmatch'), text_argument(pattern, 2, 'gmatch')
    local from = 1
    local function step(first, last, ...)
        if first then
            from = last < first and first + 1 or last + 1
            return captures(text, first, last, ...)
        end
        from = #text + 2
    end
    return function()
        if from <= #text + 1 then
            return step(search(text, pattern, from, false))
        end
    end
end

-- The text that replaces a match. `%1` is its first capture, and `%0` all of it.
local function replacement(new, whole, ...)
    local kind, found = type(new), nil
    if kind == 'function' then
        found = new(...)
    elseif kind == 'table' then
        found = new[(...)]
    else
        local parts, from, values = {}, 1, {...}
        while true do
            local at = search(new, '%', from, true)
            parts[#parts + 1] = sub(new, from, (at or 0) - 1)
            if not at then
                return concat(parts)
            end
            local digit = sub(new, at + 1, at + 1)
            local number = tonumber(digit)
            if number and number > 0 and values[number] == nil then
                error('invalid capture index')
            end
            parts[#parts + 1] = number == 0 and whole or number and values[number] or digit
            from = at + 2
        end
    end
    if found and type(found) ~= 'string' and type(found) ~= 'number' then
        error('invalid replacement value (a ' .. type(found) .. ')')
    end
    return found or whole
end

function string.gsub(text, pattern, new, most)
    text, pattern = text_argument(text, 1, 'gsub'), text_argument(pattern, 2, 'gsub')
    new = type(new) == 'number' and new .. '' or new
    local parts, from, count = {}, 1, 0
    most = tonumber(most) or huge
    local is_anchored = sub(pattern, 1, 1) == '^'
    local function step(first, last, ...)
        if not first then
            return false
        end
        count = count + 1
        local whole = sub(text, first, last)
        parts[#parts + 1] = sub(text, from, first - 1)
        parts[#parts + 1] = replacement(new, whole, captures(text, first, last, ...))
        from = last + 1
        if last < first then
            -- After an empty match, the next byte stays.
            parts[#parts + 1] = sub(text, first, first)
            from = first + 1
        end
        return not is_anchored
    end
    while count < most and from <= #text + 1 do
        if not step(search(text, pattern, from, false)) then
            break
        end
    end
    parts[#parts + 1] = sub(text, from)
    return concat(parts), count
end

-- Others reach the node's files, run bytecode, or cannot be interrupted.
local function keep(names, table)
    for name in pairs(table) do
        if not names[name] then
            table[name] = nil
        end
    end
end

keep({
    _G = true, _VERSION = true, assert = true, bit = true, cjson = true, cmsgpack = true,
    error = true, getmetatable = true, ipairs = true, loadstring = true, math = true, next = true,
    os = true, pairs = true, pcall = true, rawequal = true, rawget = true, rawset = true, redis = true,
    select = true, setmetatable = true, string = true, struct = true, table = true, tonumber = true,
    server = true, tostring = true, type = true, unpack = true, xpcall = true,
}, _G)
keep({
    byte = true, char = true, find = true, format = true, gmatch = true, gsub = true, len = true,
    lower = true, match = true, rep = true, reverse = true, sub = true, upper = true,
}, string)

-- All tables that a script can reach, each with a copy of what it has now, and with the number of
-- its fields.
local globals = {_G, bit, cjson, cmsgpack, math, os, redis, string, struct, table, getmetatable('')}
local tables = {}
for _, table in pairs(globals) do
    local copy, count = {}, 0
    for name, value in pairs(table) do
        copy[name], count = value, count + 1
    end
    insert(tables, {table, copy, count})
end

local function is_same(table, copy, count)
    for name, value in next, table do
        if copy[name] ~= value then
            return false
        end
        count = count - 1
    end
    return count == 0
end

-- Returns whether a table had changed. None has a metatable: the node has checked that.
local function clean()
    local has_changed = false
    KEYS, ARGV, defining = nil, nil, 0
    for at = 1, #tables do
        local table, copy, count = raw_unpack(tables[at])
        if not is_same(table, copy, count) then
            has_changed = true
            for name in next, table do
                if copy[name] == nil then
                    rawset(table, name, nil)
                end
            end
            for name, value in next, copy do
                rawset(table, name, value)
            end
        end
    end
    return has_changed
end

-- Returns whether a script has succeeded, its result, and whether the prelude's own changes of the
-- tables are undone.
local function execute(script, call, keys, arguments)
    run_command, KEYS, ARGV = call, keys, arguments
    local is_done, result = catch(script)
    -- The script may have given the globals a metatable.
    rawset(globals[1], 'KEYS', nil)
    rawset(globals[1], 'ARGV', nil)
    return is_done, result, defining == 0
end

return execute, globals, clean
