"""The Lua scripts of the comparison. Each gets two keys and two values."""

VALUES = [
    *["nil", "true", "false", "0", "-7", "3.99", "-3.99", "2^53", "''", "'a\\0\\255\\r\\n'", "1, 2", "KEYS", "ARGV"],
    *["{}", "{1, 'a', {2, {}}}", "{1, nil, 3}", "{true, false, 1.5}", "{x = 1}", "#KEYS + #ARGV", "type"],
    *["{ok = 'FINE'}", "{ok = 'a\\r\\nb'}", "{ok = 1}", "{err = 'MY error'}", "{err = 'word'}", "{err = 'a\\nb c'}"],
    *["{1, {err = 'MY error'}, {ok = 'FINE'}}", "{err = 'MY error', ok = 'FINE'}"],
    *["redis.status_reply('FINE')", "redis.error_reply('MY error')", "redis.error_reply('word')"],
    *["redis.error_reply('-MY error')", "redis.error_reply(1)", "redis.status_reply()"],
    *["redis.sha1hex(ARGV[1])", "redis.sha1hex()", "redis.replicate_commands()", "redis.log(redis.LOG_DEBUG, 'x')"],
    *["tonumber(ARGV[1])", "tostring(10 / 4)", "string.format('%05d %s', 42, 'a')", "table.concat(KEYS, ',')"],
    *["{string.find('key:12', '(%d+)')}", "{string.gsub('a b', '%s', '_')}", "math.floor(-2.5)", "{unpack(ARGV)}"],
    *["redis.call('ping')", "redis.call('get', KEYS[1]) == false", "redis.call('mget', unpack(KEYS))"],
    *["redis.call('set', KEYS[1], ARGV[1]).ok", "redis.call('type', KEYS[1])", "#redis.call('time')"],
    *["redis.call()", "redis.pcall()", "redis.call('get')", "redis.call('get', {})", "redis.pcall('echo', true)"],
    *["redis.call('echo', 1.5)", "redis.call('echo', 600000)", "redis.call('echo', 1700000000000)"],
    *["math.min(redis.call('pttl', KEYS[1]), 1)", "{pcall(redis.call, 'incr', KEYS[1])}"],
]

PROGRAMS = [
    "",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 500) end return n",
    "local old = redis.call('getset', KEYS[1], ARGV[1]) redis.call('set', KEYS[2], old or 'none') return old",
    "local reply = redis.pcall('incr', KEYS[1]) return type(reply) == 'table' and reply.err or reply",
    # The writes before an error are kept.
    "redis.call('set', KEYS[1], ARGV[1])\nreturn redis.call('incr', KEYS[2])",
    "redis.call('set', KEYS[1], ARGV[1]) error('stop')",
    "error({err = 'MY error'})",
    "error(redis.error_reply('MY error'))",
    "return nil + 1",
    "return undefined",
    "global = 1",
    "return (",
]

SCRIPTS = [f"return {value}" for value in VALUES] + PROGRAMS

# These run the command in ARGV.
WRAPPERS = ["return redis.call(unpack(ARGV))", "return redis.pcall(unpack(ARGV))"]
