//! Recognizes columns that are named after a language, as those of translation datasets are.

/// Each language's English name, followed by its ISO 639 codes.
const LANGUAGES: &str = "\
    Arabic ar ara arb,Bengali bn ben,Bulgarian bg bul,Catalan ca cat,Chinese zh zho cmn,Croatian hr hrv,\
    Czech cs ces,Danish da dan,Dutch nl nld,English en eng,Estonian et est,Finnish fi fin,French fr fra,\
    German de deu,Greek el ell,Hebrew he heb,Hindi hi hin,Hungarian hu hun,Indonesian id ind,Italian it ita,\
    Japanese ja jpn,Korean ko kor,Latvian lv lav,Lithuanian lt lit,Norwegian no nb nob,Persian fa fas,\
    Polish pl pol,Portuguese pt por,Romanian ro ron,Russian ru rus,Serbian sr srp,Slovak sk slk,\
    Slovenian sl slv,Spanish es spa,Swahili sw swa,Swedish sv swe,Tamil ta tam,Thai th tha,Turkish tr tur,\
    Ukrainian uk ukr,Urdu ur urd,Vietnamese vi vie,Afrikaans af afr,Amharic am amh,Basque eu eus,\
    Gujarati gu guj,Hausa ha hau,Icelandic isl,Igbo ig ibo,Irish ga gle,Kannada kn kan,Malay ms msa,\
    Malayalam ml mal,Marathi,Nepali ne nep,Tagalog tl tgl,Telugu te,Welsh cy cym,Yoruba yo yor,Zulu zu zul";

/// Returns the language in a column's name, such as German for `translation.de` or `text_deu`.
pub(crate) fn language(column: &str) -> Option<&'static str> {
    let last = column.rsplit('.').next()?;
    let mut words = last.split(|c: char| !c.is_alphabetic());
    words.find_map(|word| {
        let mut entries = LANGUAGES.split(',');
        let entry =
            entries.find(|entry| entry.split(' ').any(|name| name.eq_ignore_ascii_case(word)))?;
        entry.split(' ').next()
    })
}
