-- Sets up the globals of a script and runs it. Returns true and its reply, or false and the error that stopped it.
--
-- The instruction limit cannot interrupt a C function, so each one that could run for long has a guard here.
local script, call, protected_call, failed_command, measure, refuse, sha1hex, current_line, seed = ...
local error, pcall, xpcall, rawget, select, tonumber, tostring, type, unpack =
  error, pcall, xpcall, rawget, select, tonumber, tostring, type, unpack
local rep, sort, insert, remove, match = string.rep, table.sort, table.insert, table.remove, string.match
-- More elements than fit in the memory limit. A sparse table can claim to have them.
local MAX_INDEX = 2 ^ 22

local env = {}
for name in string.gmatch([[KEYS ARGV _VERSION assert error getmetatable ipairs math next pairs rawequal rawget rawset
    select setmetatable string table tonumber tostring type]], "%S+") do
  env[name] = _G[name]
end
env._G = env
string.dump, string.gfind, table.foreach, table.foreachi = nil
math.randomseed(seed)

local function is_stop(problem)
  return type(problem) == "userdata" and not failed_command(problem) or problem == "not enough memory"
end

local function error_text(value)
  local text = type(value) == "table" and rawget(value, "err") or type(value) == "userdata" and failed_command(value)
  return type(text) == "string" and text
end

local function caught(handler, ok, ...)
  if ok then return true, ... end
  if is_stop((...)) then error((...), 0) end
  local problem = error_text((...)) or (...)
  if handler then return false, (select(2, caught(nil, pcall(handler, problem)))) end
  return false, problem
end
function env.pcall(...) return caught(nil, pcall(...)) end
-- The real xpcall would run the handler where the instruction limit is off.
function env.xpcall(body, handler) return caught(handler, pcall(body)) end

local function is_text(value) return type(value) == "string" or type(value) == "number" end

for _, name in ipairs({ "find", "match", "gmatch", "gsub" }) do
  local search = string[name]
  string[name] = function(text, pattern, ...)
    if is_text(text) and is_text(pattern) then
      local extra, plain = ...
      -- An empty capture in a replacement takes time, but no memory.
      local size = name == "gsub" and (type(extra) == "string" and #extra or 0) or name ~= "gmatch" and tonumber(extra)
      measure(name == "find" and plain and "plain" or name, text, pattern, size or 0)
      if name == "gsub" and type(extra) == "table" then
        -- Its __index can be a slow C function.
        return search(text, pattern, function(key) return extra[key] end, select(2, ...))
      end
    end
    return search(text, pattern, ...)
  end
end

function string.rep(text, count) return rep(text, text == "" and 0 or count) end

local function check_index(list, index)
  index = tonumber(index) or 0
  if not (index > -MAX_INDEX and index < MAX_INDEX) or type(list) == "table" and #list > MAX_INDEX then
    error("table index out of range", 3)
  end
end
function env.unpack(list, first, last)
  check_index(list, first)
  check_index(list, last)
  return unpack(list, first, last)
end
function table.insert(list, ...)
  if select("#", ...) > 1 then check_index(list, (...)) end
  return insert(list, ...)
end
function table.remove(list, index)
  check_index(list, index)
  return remove(list, index)
end
function table.sort(list, less)
  return sort(list, function(a, b)
    if less then return less(a, b) end
    return a < b
  end)
end

local redis = { call = call, pcall = protected_call, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
env.redis, env.server = redis, redis
function redis.status_reply(text)
  return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
end
function redis.error_reply(text)
  if type(text) ~= "string" then return redis.status_reply() end
  text = match(text, "^%-?(.*)")
  return { err = match(text, " ") and text or "ERR " .. text }
end
redis.sha1hex, redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = sha1hex, "7.0.0", 0x070000
function redis.log() end
function redis.replicate_commands() return true end

-- What Redis has. An ordinary error would keep the earlier writes of a script that works there.
local lacking = {}
for name in string.gmatch([[cjson cmsgpack struct bit os coroutine load loadstring collectgarbage gcinfo
    setresp set_repl acl_check_cmd]], "%S+") do
  lacking[name] = true
end
setmetatable(redis, { __index = function(_, name) return lacking[name] and refuse(name) end })
setmetatable(env, {
  __index = function(_, name)
    if lacking[name] then refuse(name) end
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
})

local line
local ok, result = xpcall(setfenv(script, env), function(problem)
  line = current_line()
  return problem
end)
if ok or is_stop(result) then return ok, result end
local text = error_text(result) or type(result) == "table" and "ERR unknown error" or "ERR " .. tostring(result)
return true, { err = text .. " script: on @user_script:" .. (line or "?") .. "." }
