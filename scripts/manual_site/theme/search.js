// Finds the sections that answer a question.
//
// Pagefind finds only sections that have every word, and a question has many that its answer
// lacks. So each word is looked up by itself, with its synonyms, and the scores are added.

import * as pagefind from "./pagefind/pagefind.js";
import { FILLERS, SYNONYMS, TIMES, TWO_WORD_VERBS } from "./search-words.js";

// The kinds of section, which search.py names. Most questions ask for the usual case, with which a
// guide opens.
const KIND_WEIGHTS = { opening: 1.1, guide: 1, reference: 0.65, background: 0.4 };
const SYNONYM_WEIGHT = 0.8;
const HEADING_WEIGHT = 1.4;
// An exponent. Without it, a rare word that the reader adds in passing outweighs the subject.
const DAMPING = 0.7;
// A match this far below the best is mostly another word that begins with the same letters.
const NEGLIGIBLE = 0.03;
const RANKING = {
  termSaturation: 2,
  termSimilarity: 5, // or "add" would match "address" nearly as well as itself
  metaWeights: { title: 1, symptoms: 1, context: 0.5, place: 0, link: 0 },
};

await pagefind.options({ ranking: RANKING, excerptLength: 24 });

const weights = new Map();
for (const [kind, weight] of Object.entries(KIND_WEIGHTS)) {
  const { results } = await pagefind.search(null, { filters: { kind } });
  for (const { id } of results) weights.set(id, weight);
}

function wordsOf(question) {
  const plain = question.toLowerCase().replace(/['’]\w*/g, "").replace(TIMES, "");
  const words = plain.replace(TWO_WORD_VERBS, "$1$2").match(/[\p{L}\p{N}_]+/gu) ?? [];
  const telling = words.filter((word) => !FILLERS.has(word));
  return [...new Set(telling.length ? telling : words)];
}

function synonymsOf(word) {
  const forms = [word, word.replace(/s$/, ""), word.replace(/(ing|ed)$/, "")];
  return forms.map((form) => SYNONYMS.get(form)).find(Boolean) ?? [];
}

// Each keystroke asks for the earlier words of the question again.
const repliesByTerm = new Map();

async function searchOnce(term) {
  if (!repliesByTerm.has(term)) repliesByTerm.set(term, await pagefind.search(term));
  return repliesByTerm.get(term);
}

// The best match of a word or of one of its synonyms in each section, by the section's ID.
async function lookUp(word) {
  const terms = [word, ...synonymsOf(word)];
  const replies = await Promise.all(terms.map(searchOnce));
  const best = new Map();
  const ownTop = replies[0].results[0]?.score ?? Infinity;
  for (const [number, { results }] of replies.entries()) {
    if (!results.length) continue;
    const top = results[0].score;
    // Rare words score higher, so a rare synonym would beat the word that the reader has typed.
    const weight = number === 0 ? 1 : SYNONYM_WEIGHT * Math.min(1, ownTop / top);
    for (const result of results) {
      if (result.score < top * NEGLIGIBLE) break;
      const score = result.score * weight;
      if (score > (best.get(result.id)?.score ?? 0)) best.set(result.id, { ...result, score });
    }
  }
  return best;
}

function worthOf({ score, matchedMetaFields }) {
  const isInHeading = matchedMetaFields?.some((field) => field === "title" || field === "symptoms");
  return score ** DAMPING * (isInHeading ? HEADING_WEIGHT : 1);
}

export async function search(question, count) {
  const matchesOfWords = await Promise.all(wordsOf(question).map(lookUp));
  const ids = new Set(matchesOfWords.flatMap((matches) => [...matches.keys()]));
  const sections = [...ids].map((id) => {
    const matches = matchesOfWords.map((found) => found.get(id)).filter(Boolean);
    matches.sort((a, b) => b.score - a.score);
    const sum = matches.reduce((total, match) => total + worthOf(match), 0);
    // Or a heading with one word of the question would beat a text that has them all.
    const share = matches.length / matchesOfWords.length;
    return { score: sum * share * weights.get(id), data: matches[0].data };
  });
  sections.sort((a, b) => b.score - a.score);
  return Promise.all(sections.slice(0, count).map((section) => section.data()));
}
