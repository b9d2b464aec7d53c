#!lua flags=allow-oom
-- Returns the next entries of one stream for one process (a member) of a consumer group, and trims the stream.
--
-- XREADGROUP alone gives each entry to whichever member asks first, so two members would handle one key at the same
-- time. This script instead assigns each new entry to one of 16 partitions by its ordering key, and divides the
-- partitions among the members. A partition is a Redis consumer named "partition-0" to "partition-f", and its entries
-- stay in the group's list of pending entries until they are acknowledged.
--
-- A member reads that list in order. It starts at the beginning whenever its partitions change, so it always receives
-- a key's oldest unacknowledged entry first. If a frozen member wakes up after another member has taken over, both
-- therefore handle the same entries in the same order, and the inbox lets only one of them apply each entry.
--
-- The state is a hash with these fields:
--   member:<name>      when the member last renewed its lease, in Unix milliseconds, and the lease's duration
--   partition-<digit>  the member that owns the partition
--   started            when the consumer first started, in Unix milliseconds
--   last               the ID of the last entry that was assigned to a partition
--   passed             how many entries the stream has had up to that ID, including deleted ones
--   next               the ID of the first unread entry, while `passed` is unknown because the group was moved
--   gap:<description>  entries that were deleted before they were handled, until a member has recorded this in its inbox
--
-- An idle member calls this script only to renew its lease, or when another lease expires. To wake it when the group
-- changes, the script adds an entry to a second stream, which idle members also wait for.
--
-- allow-oom lets consumers continue when the server's memory is full, because only they can free memory.

local stream, state_key, changes_key = KEYS[1], KEYS[2], KEYS[3]
local group, member = ARGV[1], 'member:' .. ARGV[2]
local old_partitions, cursor = ARGV[3], ARGV[4] -- as the previous call returned them
local limit, lease, keep = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7]) -- a negative `keep` means forever
-- Where a missing group starts: at the 'latest' entry, or the 'first' one that was ever added. A consumer that has lost
-- its group starts at the 'oldest' remaining entry.
local start_at = ARGV[8]

-- The server runs nothing else during a script, so one call reads only about this many bytes.
local budget = 4 * 1024 * 1024
local ENTRY_COST, PAGE = 1024, 25

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function to_table(list)
  local result = {}
  for index = 1, #list, 2 do result[list[index]] = list[index + 1] end
  return result
end

local state = to_table(redis.call('HGETALL', state_key))

-- The absolute value ends a dead member's lease even if the server's clock was set back.
local function remaining_lease(value)
  if not value then return 0 end
  local renewed_at, duration = value:match('(%d+) (%d+)')
  return duration - math.abs(now - renewed_at)
end

local function spend_budget(fields)
  for _, value in ipairs(fields) do budget = budget - #value end
end

-- Returns the ID of the last delivered entry of each group.
local function read_groups()
  local groups = {}
  if redis.call('EXISTS', stream) == 1 then
    for _, list in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
      local info = to_table(list)
      groups[info.name] = info['last-delivered-id']
    end
  end
  return groups
end

-- Reads entries as `consumer`, and moves each to its partition. Returns the last ID, if any, and the number of entries.
local function assign_entries(consumer, start)
  local reply = redis.call('XREADGROUP', 'GROUP', group, consumer, 'COUNT', PAGE, 'STREAMS', stream, start)
  local id
  for _, entry in ipairs(reply and reply[1][2] or {}) do
    local fields = entry[2] or {}
    id = entry[1]
    local digit = redis.sha1hex(to_table(fields).key or id):sub(1, 1)
    redis.call('XCLAIM', stream, group, 'partition-' .. digit, 0, id, 'JUSTID')
    spend_budget(fields)
  end
  return id, reply and #reply[1][2] or 0
end

local function is_before(id, other)
  local milliseconds, sequence = id:match('(%d+)-(%d+)')
  local other_milliseconds, other_sequence = other:match('(%d+)-(%d+)')
  if milliseconds == other_milliseconds then return tonumber(sequence) < tonumber(other_sequence) end
  return tonumber(milliseconds) < tonumber(other_milliseconds)
end

-- Deletes the entries that are older than `keep`, and that every group has read and acknowledged.
local function trim(groups)
  local first_needed = string.format('%.0f-0', math.max(0, now + 1 - keep))
  for name, last_delivered in pairs(groups) do
    local milliseconds, sequence = last_delivered:match('(%d+)-(%d+)')
    -- After XGROUP SETID, pending entries can come after unread ones. They are not the first that the group needs.
    local oldest_pending = redis.call('XPENDING', stream, name, '-', last_delivered, 1)[1]
    local needed = oldest_pending and oldest_pending[1] or string.format('%s-%.0f', milliseconds, sequence + 1)
    if is_before(needed, first_needed) then first_needed = needed end
  end
  redis.call('XTRIM', stream, 'MINID', first_needed)
end

local function add_gap(description)
  redis.call('HSET', state_key, 'gap:' .. description, 1)
  state['gap:' .. description] = 1
end

-- 1. Create the group if it is new or was deleted. If a new consumer would miss entries, only return their number.
local groups = read_groups()
local created, must_wake = not groups[group], not state[member]
if created then
  if start_at == 'first' and redis.call('EXISTS', stream) == 1 then
    local info = to_table(redis.call('XINFO', 'STREAM', stream))
    if info['entries-added'] > info.length then return info['entries-added'] - info.length end
  end
  redis.call('XGROUP', 'CREATE', stream, group, start_at == 'latest' and '$' or '0', 'MKSTREAM')
  groups = read_groups()
  if start_at == 'oldest' then add_gap('the stream or its group was deleted, and has been created again') end
end
if created or not state.started then
  state.started = now
  redis.call('HSET', state_key, 'started', string.format('%.0f', now))
end

-- 2. If anything else has moved the group, such as XGROUP SETID or another program's XREADGROUP, take over that
--    program's pending entries, and make every member start at the beginning.
local last, passed = groups[group], not created and tonumber(state.passed)
if state.last ~= last then
  passed = nil
  for _, consumer in ipairs(redis.call('XPENDING', stream, group)[4] or {}) do
    if not consumer[1]:match('^partition%-[0-9a-f]$') then
      local id = '0'
      while id do id = assign_entries(consumer[1], id) end
    end
  end
  for name in pairs(state) do
    if name:match('^partition%-') then
      redis.call('HDEL', state_key, name)
      state[name], must_wake = nil, true
    end
  end
end

-- 3. Renew the lease, and remove expired members. An idle member only writes a few times per lease.
if remaining_lease(state[member]) < lease * 0.8 then
  state[member] = string.format('%.0f %.0f', now, lease)
  redis.call('HSET', state_key, member, state[member])
  -- A new consumer waits before it trims old entries, because other consumers may be starting for the first time too.
  if keep >= 0 and now - state.started >= keep then trim(groups) end
end
local members, is_live, call_again_in = {}, {}, remaining_lease(state[member]) - lease * 0.8
for name, value in pairs(state) do
  if name:match('^member:') and remaining_lease(value) > 0 then
    members[#members + 1], is_live[name] = name, true
    call_again_in = math.min(call_again_in, remaining_lease(value))
  elseif name:match('^member:') then
    redis.call('HDEL', state_key, name)
  end
end
table.sort(members)

-- 4. Release the partitions that now belong to another member. Take a partition only when it has no live owner.
local partitions, owns, changed = '', {}, false
for number = 0, 15 do
  local digit = string.format('%x', number)
  local name = 'partition-' .. digit
  if members[number % #members + 1] ~= member then
    if state[name] == member then
      redis.call('HDEL', state_key, name)
      must_wake = true
    end
  elseif state[name] == member or not is_live[state[name] or ''] then
    if state[name] ~= member then
      redis.call('HSET', state_key, name, member)
      changed = true
    end
    partitions, owns[name] = partitions .. digit, true
  end
end
changed = changed or partitions ~= old_partitions
if changed then cursor = '0-0' end

-- 5. Look for deleted entries that the group has not read. Redis does not record what it has trimmed, so this compares
--    counts. That is possible while all remaining entries are unread, as after trimming, and when none of them is.
local info = to_table(redis.call('XINFO', 'STREAM', stream))
local function count_passed()
  local unread
  if info.length == 0 or not is_before(last, info['last-entry'][1]) then
    unread = 0
  elseif is_before(last, info['first-entry'][1]) then
    unread = info.length
  else
    return
  end
  local expected = info['entries-added'] - unread
  if passed and passed < expected then
    local before = unread > 0 and 'before the ID ' .. info['first-entry'][1] or 'up to the ID ' .. info['last-generated-id']
    add_gap(string.format('Redis has deleted %.0f unread entries %s', expected - passed, before))
  end
  passed = expected
end
count_passed()
if state.last == last and (state.next or '') ~= '' and #redis.call('XRANGE', stream, state.next, state.next) == 0 then
  add_gap('Redis has deleted unread entries from the ID ' .. state.next)
end

-- 6. Collect this member's pending entries after the cursor. At the end of the list, assign new entries.
local entries, deleted = {}, {}
while #entries < limit and budget > 0 do
  local page = redis.call('XPENDING', stream, group, '(' .. cursor, '+', math.min(PAGE, limit - #entries))
  for _, pending in ipairs(page) do
    cursor, budget = pending[1], budget - ENTRY_COST
    if owns[pending[2]] then
      local entry = redis.call('XRANGE', stream, cursor, cursor)[1]
      if entry then
        entries[#entries + 1] = entry
        spend_budget(entry[2])
      else -- Another program has deleted the entry.
        redis.call('XACK', stream, group, cursor)
        deleted[#deleted + 1] = cursor
      end
    end
    if budget <= 0 then break end
  end
  if #page == 0 then
    cursor = last
    local id, count = assign_entries('unassigned', '>')
    last, passed = id or last, passed and passed + count
    if cursor == last then break end
  end
end
if #deleted > 0 then
  add_gap(string.format('Redis has deleted %d unacknowledged entries from %s to %s', #deleted, deleted[1], deleted[#deleted]))
end
count_passed()
if not passed then
  local entry = redis.call('XRANGE', stream, '(' .. last, '+', 'COUNT', 1)[1]
  redis.call('HSET', state_key, 'last', last, 'passed', '', 'next', entry[1])
elseif state.last ~= last or tonumber(state.passed) ~= passed then
  redis.call('HSET', state_key, 'last', last, 'passed', string.format('%.0f', passed), 'next', '')
end
local gaps = {}
for name in pairs(state) do gaps[#gaps + 1] = name:match('^gap:(.*)') end

if must_wake then redis.call('XADD', changes_key, 'MAXLEN', 1, '*', 'by', member) end
local last_change = redis.call('XREVRANGE', changes_key, '+', '-', 'COUNT', 1)[1]

return {
  partitions, cursor, changed and 1 or 0, remaining_lease(state[member]), gaps, entries,
  last_change and last_change[1] or '0-0', math.floor(call_again_in) + 1,
}
