-- Replaces the standard functions through which a script could evade its limits.
-- `caught` converts an error value, and raises an error itself if the script was stopped.
local caught, compile = ...
local error, select, tonumber, type = error, select, tonumber, type
local raw_pcall, raw_unpack, create, raw_resume = pcall, unpack, coroutine.create, coroutine.resume
local concat, raw_insert, raw_remove, raw_sort = table.concat, table.insert, table.remove, table.sort
local raw_rep = string.rep

-- No array that fits in memory is longer. Loops in C over a longer range could not be interrupted.
local INDEX_MAX = 2 ^ 23

local function settle(ok, ...)
  if ok then return true, ... end
  return false, caught((...))
end

function pcall(...) return settle(raw_pcall(...)) end

-- Lua runs a message handler with hooks disabled if a hook raised the error, so this one runs after the call.
local function handle(handler, ok, ...)
  if ok then return true, ... end
  return false, (select(2, settle(raw_pcall(handler, caught((...))))))
end

function xpcall(body, handler) return handle(handler, raw_pcall(body)) end

function coroutine.resume(...) return settle(raw_resume(...)) end

local function propagate(ok, ...)
  if ok then return ... end
  error(caught((...)), 0)
end

function coroutine.wrap(body)
  local thread = create(body)
  return function(...) return propagate(raw_resume(thread, ...)) end
end

loadstring = compile

function load(reader)
  local pieces = {}
  for piece in reader do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return compile(concat(pieces))
end

local function is_index(index)
  index = tonumber(index)
  return not index or (index >= -INDEX_MAX and index <= INDEX_MAX)
end

local function is_array(list) return type(list) ~= "table" or #list <= INDEX_MAX end

-- Each argument that is passed on leaves room for one result less.
function unpack(list, ...)
  local first, last = ...
  if not (is_index(first) and is_index(last) and is_array(list)) then error("too many results to unpack", 2) end
  return raw_unpack(list, ...)
end

function table.insert(list, ...)
  if select("#", ...) > 1 and not (is_index((...)) and is_array(list)) then error("position out of bounds", 2) end
  return raw_insert(list, ...)
end

function table.remove(list, ...)
  if not is_array(list) then error("position out of bounds", 2) end
  return raw_remove(list, ...)
end

-- A comparison in Lua counts as instructions.
local function ascending(a, b) return a < b end

function table.sort(list, order) return raw_sort(list, order or ascending) end

function string.rep(text, count) return raw_rep(text, text == "" and 0 or count) end

-- `newproxy` is the only way to a finalizer, which would run without hooks.
dofile, getfenv, loadfile, module, newproxy, print, require, setfenv, string.dump = nil
